# shellcheck shell=sh
# Gives a test server, which has its own mount namespace and /run, its own /etc and /usr/bin.

# Files in these directories appear in /etc and /usr/bin after mount_overlays.
etc=/run/overlays/etc bin=/run/overlays/usr/bin

# prepare_overlays HOME SHELL: adds the users root and ubuntu, and the programs in the directory SWARM_SERVER_TOOLS.
prepare_overlays() {
  mkdir -p $etc/pam.d $bin
  { grep '^sshd:' /etc/passwd && echo "root:*:0:0::$1:$2" && echo "ubuntu:*:1000:1000::$1:$2"; } >$etc/passwd
  printf '%s\n' 'auth required pam_unix.so' 'account required pam_permit.so' 'session required pam_permit.so' >$etc/pam.d/sudo
  [ -n "${SWARM_SERVER_TOOLS:-}" ] || return 0
  cp -RP "$SWARM_SERVER_TOOLS"/* $bin
  chmod u+s $bin/sudo
}

# sudoers RULE: sets the only rule of sudo, with Ubuntu's defaults.
sudoers() {
  mkdir -p $etc
  printf '%s\n' 'Defaults env_reset, use_pty, secure_path="/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"' "$1" >$etc/sudoers
}

mount_overlays() {
  for directory in /etc /usr/bin; do
    mkdir -p /run/overlays/work$directory
    mount -t overlay -o "lowerdir=$directory,upperdir=/run/overlays$directory,workdir=/run/overlays/work$directory" none $directory
  done
}
