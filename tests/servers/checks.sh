# shellcheck shell=bash
# The checks of tools/test-servers, in order. The first deploys compose.yaml for the others. Node 1 is the manager, with
# Debian 13 and shop_web, on x86-64 or arm64. Node 2 has Debian 12 and shop_db, on x86-64.
# shellcheck disable=SC2034 # tools/test-servers reads it.
checks=(deployment apparmor needrestart memory reboot power_cut wireguard)

eventually() {
  local end=$((SECONDS + 400))
  until "$@"; do
    [ $SECONDS -lt $end ] || { echo "error: timed out waiting for: $*" >&2 && return 1; }
    sleep 3
  done
}

# prints PATTERN COMMAND...: ignores the command's exit code.
prints() { grep -qE "$1" <<<"$("${@:2}" 2>&1 | tr -s ' \n' ' ')"; }

# lacks PATTERN: fails if stdin is empty or has the pattern.
lacks() { awk -v pattern="$1" '$0 ~ pattern { print; found = 1 } END { exit found || !NR }'; }

# serves FILE TEXT: waits until both nodes serve the database's file, and status agrees.
serves() {
  for node in 1 2; do eventually prints "^$2 $" lab laptop curl -fsS --noproxy '*' -m 10 "192.0.2.1$node:8080/$1"; done
  eventually prints 'All is well' ctl status
}

store() { ctl exec shop_db sh -c "echo $1 >/data/row; sync"; }

check_deployment() {
  ctl up
  # The tasks' interfaces are new, so they still have the settings that udev gave them.
  { ctl network doctor 2>&1 || true; } | lacks 'out of sync'
  store deployed
  serves row deployed
  for node in 1 2; do
    lab run "$node" journalctl -u swarmd | lacks 'other software'
    # Without address randomization, Linux 6.1 shows the heap as two mappings.
    lab run "$node" setarch -R swarmd --version
  done
}

# exempt NODE SCRIPT OPTION...: runs the script in a container with the options. Neither the container's command nor the
# script may get the host's profile for /opt/probe/cat.
exempt() {
  local status=0
  ctl service create --quiet --name exempt --init --constraint "node.hostname==node-$1" "${@:3}" shop \
    sh -c '/opt/probe/cat /etc/hosts >/hosts; exec sleep 1d'
  ctl exec exempt sh -exc "grep -q localhost /hosts; /opt/probe/cat /etc/hosts >/dev/null
    /opt/probe/cat /proc/self/attr/current | grep -Fx 'swarm-permissive (enforce)'; $2" || status=$?
  ctl service rm exempt
  return $status
}

check_apparmor() {
  for service in web db; do
    prints '^swarm-default .enforce. (aarch64|13) $' ctl exec "shop_$service" sh -c \
      'cat /proc/self/attr/current; uname -m | grep aarch64 || { socketcall; echo $?; }'
  done
  for node in 1 2; do
    lab run "$node" 'install -D /bin/busybox /opt/probe/cat && apparmor_parser --replace --skip-cache' \
      <<<'profile probe /opt/probe/cat flags=(attach_disconnected) { file, deny /etc/hosts r, }'
    prints 'Permission denied' lab run "$node" /opt/probe/cat /etc/hosts
    pid=$(lab run "$node" "pgrep -ox 'nc|httpd'")
    prints '^swarm-default' lab run "$node" cat "/proc/$pid/attr/current"
    exempt "$node" true --security-opt seccomp=unconfined
    exempt "$node" 'mkdir /a; mount -t tmpfs none /a; mount -o remount,ro /a; mount --bind /bin /a; umount /a' --cap-add SYS_ADMIN
    exempt "$node" "grep -q PATH= /proc/$pid/environ; ls /proc/$pid/root/bin/busybox; kill -0 $pid" --pid host --cap-add SYS_PTRACE
  done
}

check_needrestart() {
  for node in 1 2; do
    pid=$(lab run "$node" systemctl show -p MainPID swarmd)
    lab run "$node" 'cd /usr/lib/*-linux-gnu && cp libgcc_s.so.1 new && mv new libgcc_s.so.1 && needrestart -l -r a' 2>&1 |
      lacks "uninitialized|no LSB tags|Can't exec"
    [ "$(lab run "$node" systemctl show -p MainPID swarmd)" = "$pid" ]
  done
}

# The kernel kills a child process, so the task keeps running.
check_memory() {
  store memory
  for node in 1 2; do
    ctl service create --quiet --name "hog$node" --init --constraint "node.hostname==node-$node" shop sh -c 'sleep 10; tail /dev/zero; sleep 1d'
    eventually prints "the kernel killed hog$node" ctl status
    ctl service rm "hog$node"
    prints '^NRestarts=0 [1-9]' lab run "$node" 'systemctl show -p NRestarts swarmd; cat /sys/fs/cgroup/swarm-shims/memory.min'
  done
  serves row memory
}

# during PID COMMAND...: repeats the command until the process has exited.
during() { while kill -0 "$1" 2>/dev/null; do "${@:2}" 2>&1 || true; sleep 5; done; }

check_reboot() {
  ctl exec shop_db rm -f /data/stop
  lab reboot 2 &
  during $! ctl network doctor | lacks 'FAILED.*DNS lookup'
  serves stop clean
  lab reboot 1
  serves stop clean
  tasks=$(ctl service ps --quiet shop_web shop_db)
  ctl up
  [ "$(ctl service ps --quiet shop_web shop_db)" = "$tasks" ]
}

check_power_cut() {
  store synced
  { lab power-cut 2 && serves row synced; } &
  during $! ctl status | lacks tunnel
  lab power-cut 1
  serves row synced
}

check_wireguard() {
  ctl cluster update --encrypt-networks=true
  eventually prints 'Encryption everything' ctl cluster info
  store encrypted
  serves row encrypted
  for node in 1 2; do prints 'wg-crypt' lab run "$node" ps -e -o args; done
}
