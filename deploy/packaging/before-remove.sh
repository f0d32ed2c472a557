#!/bin/sh
# Runs before dpkg or rpm removes the package or replaces it with another version. It never deletes data.
set -e
[ "$1" = remove ] || [ "$1" = 0 ] || exit 0
if [ -d /run/systemd/system ]; then systemctl stop swarmd; fi
if command -v systemctl >/dev/null; then systemctl disable --quiet swarmd; fi
echo "Volumes and cluster state remain in /var/lib/swarm. Running containers keep running until the next reboot."
