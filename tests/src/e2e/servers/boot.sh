#!/bin/sh
# boot.sh DIRECTORY HOSTNAME: turns new mount and UTS namespaces into a server that runs only sshd.
# The functions of overlays.sh precede this script.
set -eu
echo "$2" >/proc/sys/kernel/hostname
mount --bind "$1/$2/local" /usr/local
mount -t tmpfs -o mode=755 none /run
mkdir -p /run/sshd /run/systemd/system
cp "$1/key.pub" /run/sshd.keys
if [ -n "${SWARM_SERVER_TOOLS:-}" ]; then
  prepare_overlays "$1/$2" /bin/bash
  sudoers 'ubuntu ALL=(ALL) NOPASSWD:ALL'
  mount_overlays
fi
exec /usr/sbin/sshd -D -f /dev/null -E "$1/$2/sshd.log" -h "$1/key" -o AuthorizedKeysFile=/run/sshd.keys \
  -o StrictModes=no -o PasswordAuthentication=no -o KbdInteractiveAuthentication=no -o "SetEnv=HOME=$1/$2"
