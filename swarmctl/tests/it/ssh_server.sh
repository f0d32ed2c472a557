# shellcheck shell=sh
# ssh_server.sh SWARMCTL SETUP ARGUMENTS: in new namespaces, starts an sshd on loopback that SETUP has adapted, runs
# swarmctl against it, and prints the number of logins. The package's swarmctl only reports that the relay was started.
# The functions of tests/src/e2e/servers/overlays.sh precede this script.
set -eu
exec 3<"$1"
ip link set lo up
for directory in /run /usr/local /tmp; do mount -t tmpfs -o mode=755 none "$directory"; done
mkdir -p /run/sshd /run/systemd/system /run/home/.ssh /run/home/swarm/bin /usr/local/sbin
export HOME=/run/home PATH="/usr/local/sbin:/usr/local/bin:$PATH"
cd
ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519
printf 'Host *\nHostName 127.0.0.1\n' >.ssh/config
printf '%s\n' 'StrictModes no' 'PasswordAuthentication no' "AuthorizedKeysFile $HOME/keys" >sshd_config

cp /bin/sleep swarm/bin/swarmd
cat >swarm/bin/swarmctl <<'END'
#!/bin/sh
[ "$1" = --version ] || { echo "relay started" >&2 && exit 1; }
END
cat >/usr/local/sbin/systemctl <<'END'
#!/bin/sh
case $1 in
  show) cat /run/pid 2>/dev/null || echo 0 ;;
  restart)
    setsid swarmd 600 </dev/null >/dev/null 2>&1 &
    until [ "$(readlink /proc/$!/exe)" = /usr/local/bin/swarmd ]; do sleep 0.01; done
    echo $! >/run/pid
    ;;
esac
END
chmod +x swarm/bin/swarmctl /usr/local/sbin/systemctl
tar -czf swarmd.tar.gz swarm

shell=/bin/bash key_options=''
client() { printf '%s\n' "$@" >>.ssh/config; }
server() { printf '%s\n' "$@" >>sshd_config; }
program() { printf '#!/bin/sh\n%s\n' "$2" >"/usr/local/sbin/$1" && chmod +x "/usr/local/sbin/$1"; }
start_sshd() {
  [ ! -e sshd.log ] || return 0
  echo "$key_options $(cat .ssh/id_ed25519.pub)" >keys
  prepare_overlays "$HOME" "$shell"
  mount_overlays
  /usr/sbin/sshd -f sshd_config -E "$HOME/sshd.log" -h "$HOME/.ssh/id_ed25519" -o ListenAddress=127.0.0.1 -o PidFile=/run/sshd.pid
  until [ -s /run/sshd.pid ]; do sleep 0.01; done
}
swarmctl() { /proc/self/fd/3 "$@"; }

eval "$2"
start_sshd
eval "swarmctl $3" 2>&1 || echo "exit code $?"
echo "logins: $(grep -c Accepted sshd.log)"
# The connection ends with swarmctl.
while ls -d "${TMPDIR:-/tmp}"/swarmctl-* >/dev/null 2>&1 || ls -d /tmp/swarmctl-* >/dev/null 2>&1; do sleep 0.01; done
