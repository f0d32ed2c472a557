#!/bin/sh
# Runs after dpkg or rpm has installed or upgraded the package. A restart of swarmd keeps the containers running.
set -e
if [ -e /usr/local/bin/swarmd ]; then
  echo "warning: the installation in /usr/local hides this package; see /usr/share/doc/swarmd/docs/start/install.md" >&2
fi
# An unattended restart after a library update would lock every manager that uses autolock.
# The shims run from a detached mount, so their program has the path /, whose package needrestart cannot find.
mkdir -p /etc/needrestart/conf.d
echo "\$nrconf{override_rc}{qr(^swarmd)} = 0; push @{\$nrconf{blacklist}}, qr(^/\$);" >/etc/needrestart/conf.d/swarmd.conf
# An upgrade keeps the service disabled or stopped. rpm passes the number of installed versions. dpkg passes the previous
# version; the package has no configuration files and no postrm script, so dpkg forgets that version at a removal.
case $1:${2:-} in
  1: | configure:)
    action=restart
    if command -v systemctl >/dev/null; then systemctl enable --quiet swarmd; fi
    ;;
  *) action=try-restart ;;
esac
[ -d /run/systemd/system ] || exit 0
systemctl daemon-reload
systemctl "$action" swarmd || echo "warning: swarmd did not start; check: journalctl -u swarmd" >&2
