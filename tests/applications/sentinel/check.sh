# shellcheck shell=bash
# Sentinels find each other and the replica by the addresses that those discover for themselves.
sentinel() { inside sentinel1 redis-cli -p 26379 sentinel "$@"; }
has_quorum() { sentinel ckquorum main | grep '^OK 3 usable'; }
replica_is_online() { sentinel replicas main | grep -A1 -x master-link-status | grep -x ok; }
has_value() { [ "$(inside sentinel1 redis-cli -h "$1" get key)" = kept ]; }
leader() { sentinel get-master-addr-by-name main | head -n 1; }
leader_has_value() { has_value "$(leader)"; }
replica_is_promoted() { inside replica redis-cli role | grep -x master; }

is_whole() {
  eventually has_quorum
  eventually replica_is_online
  eventually leader_has_value
  eventually has_value replica
}

up 1
inside primary redis-cli set key kept
is_whole

crash primary redis-server
crash sentinel2 redis-sentinel
is_whole

up 2
is_whole

swarmctl compose stop primary
eventually replica_is_promoted
eventually leader_has_value
