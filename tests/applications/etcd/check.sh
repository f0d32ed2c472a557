# shellcheck shell=bash
has_value() { [ "$(inside "$1" etcdctl get key --print-value-only)" = kept ]; }

is_whole() {
  eventually inside etcd1 etcdctl endpoint health --cluster
  for member in etcd1 etcd2 etcd3; do
    eventually has_value "$member"
  done
}

up 1
inside etcd1 etcdctl put key kept
is_whole

# Two crashes end the quorum.
crash etcd1 etcd
crash etcd2 etcd
is_whole

up 2
is_whole
