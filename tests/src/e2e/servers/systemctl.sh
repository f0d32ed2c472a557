#!/bin/sh
# The service manager of a test server. /usr/local/start holds the daemon's command line.
pid=$(cat /usr/local/pid 2>/dev/null || echo 0)
[ -e "/proc/$pid/exe" ] || pid=0
case $1 in
  show)
    if [ "$3" = MainPID ]; then
      echo "$pid"
    elif [ "$pid" = 0 ]; then
      echo dead
    elif [ -S /run/swarm/swarmd.sock ]; then
      echo running
    else
      echo start
    fi
    ;;
  is-system-running) cat /usr/local/state 2>/dev/null || echo running ;;
  reboot)
    # The daemon sees a host shutdown and starts again. Then the boot ID changes; see Servers::with_boot_ids.
    echo stopping >/usr/local/state
    rm -f /run/reboot-required
    setsid sh -c '/usr/local/sbin/systemctl restart; rm /usr/local/state; echo 1 >>/usr/local/boots' </dev/null >/dev/null 2>&1 &
    ;;
  restart)
    [ "$pid" = 0 ] || kill "$pid"
    for _ in $(seq 600); do
      [ -e "/proc/$pid/exe" ] || break
      sleep 0.1
    done
    rm -f /run/swarm/swarmd.sock
    setsid sh /usr/local/start </dev/null >/dev/null 2>&1 &
    echo $! >/usr/local/pid
    for _ in $(seq 600); do
      sleep 0.1
      [ -e "/proc/$!/exe" ] || break
      [ ! -S /run/swarm/swarmd.sock ] || exit 0
    done
    exit 1
    ;;
esac
