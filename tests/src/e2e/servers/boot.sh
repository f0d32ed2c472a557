#!/bin/sh
# boot.sh DIRECTORY HOSTNAME: turns new mount and UTS namespaces into a server that runs only sshd.
set -eu
echo "$2" >/proc/sys/kernel/hostname
mount --bind "$1/$2/local" /usr/local
mount -t tmpfs -o mode=755 none /run
mkdir -p /run/sshd /run/systemd/system
exec /usr/sbin/sshd -D -f /dev/null -E "$1/$2/sshd.log" -h "$1/key" -o "AuthorizedKeysFile=$1/key.pub" \
  -o StrictModes=no -o PasswordAuthentication=no -o KbdInteractiveAuthentication=no -o "SetEnv=HOME=$1/$2"
