# A floating address on a shared LAN. First run: swarmctl cluster update --health-port 8099
name: address

services:
  keepalived:
    build: .
    command: keepalived --dont-fork --log-console --no-syslog --vrrp --use-file /keepalived.conf
    restart: always
    network_mode: host
    cap_add: [NET_ADMIN, NET_RAW]
    configs: [keepalived.conf]
    # A PID file must not outlive a crash.
    tmpfs: [/run]
    deploy: {mode: global}

configs:
  keepalived.conf:
    content: |
      global_defs {
        script_user root
        vrrp_garp_master_refresh 30
      }
      # The health port stops with swarmd, while the proxy continues. A failure therefore only lowers the priority.
      vrrp_script serves {
        script "/usr/bin/curl -fs -m 1 -o /dev/null http://127.0.0.1:8099/${PORT:-80}"
        interval 2
        fall 2
        rise 2
        weight -50
        init_fail
      }
      vrrp_instance site {
        interface ${INTERFACE:-eth0}
        virtual_router_id ${ROUTER_ID:-51}
        priority 100
        advert_int 1
        # The label keeps swarmd from adopting the address when the host's own one changes.
        virtual_ipaddress {
          ${ADDRESS:?set it to an unused address of the LAN}/32 label floating
        }
        track_script {
          serves
        }
      }
