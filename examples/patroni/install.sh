#!/bin/bash
# Install etcd, Patroni and PostgreSQL on one of three Debian machines. See README.md.
set -euo pipefail
fail() {
    echo "$*" >&2
    exit 1
}
[[ $# == 2 || $# == 3 && $3 == --replace ]] || fail "usage: $0 DIRECTORY THIS_HOST [--replace]"
((EUID == 0)) || fail "Run this script with sudo."
secrets=$(realpath "$1") host=$2 option=${3-}
grep -qxF "$host" "$secrets/hosts" || fail "$host is not listed in $secrets/hosts."
mapfile -t hosts <"$secrets/hosts"
mapfile -t others < <(grep -vxF "$host" "$secrets/hosts")
umask 022

if compgen -G '/etc/postgresql/*/*/postgresql.conf' >/dev/null; then
    fail "This machine already has a PostgreSQL cluster. If you do not need its data, remove it with pg_dropcluster."
fi
if [[ -e /etc/patroni/config.yml ]] || grep -qs '^ETCD_' /etc/default/etcd; then
    cmp -s "$secrets/ca.pem" /etc/etcd/ca.pem || fail "Patroni or etcd is already configured for another cluster."
fi
if [[ $option && -e /var/lib/etcd/patroni/member/wal ]]; then
    fail "This machine is already a member. Omit --replace."
fi

# Packages. Patroni creates the PostgreSQL cluster, so Debian must not.
mkdir -p /etc/postgresql-common/createcluster.d
echo 'create_main_cluster = false' >/etc/postgresql-common/createcluster.d/patroni.conf
apt-get update -qq
DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
    curl etcd-client etcd-server patroni postgresql python3-etcd >/dev/null
install -D -o etcd -m 600 -t /etc/etcd "$secrets"/{ca.pem,member.pem,member.key}
install -D -o postgres -m 600 -t /etc/patroni "$secrets"/{ca.pem,member.pem,member.key}

# etcd. A replacement has lost its votes, so it must join as a new member.
state=new
if [[ $option ]]; then
    state=existing
    export ETCDCTL_ENDPOINTS=https://${others[0]}:2379,https://${others[1]}:2379
    export ETCDCTL_CACERT=/etc/etcd/ca.pem ETCDCTL_CERT=/etc/etcd/member.pem ETCDCTL_KEY=/etc/etcd/member.key
    id=$(etcdctl member list | awk -F ', ' -v url="https://$host:2380" '$4 == url { print $1 }')
    systemctl stop etcd
    rm -rf /var/lib/etcd/patroni # left by a run without --replace; it has no log, and therefore no votes
    [[ -z $id ]] || etcdctl member remove "$id"
    etcdctl member add "$host" --peer-urls "https://$host:2380" >/dev/null
fi
cat >/etc/default/etcd <<END
ETCD_NAME=$host
ETCD_DATA_DIR=/var/lib/etcd/patroni
ETCD_INITIAL_CLUSTER=$(sed 's|.*|&=https://&:2380|' "$secrets/hosts" | paste -sd ,)
ETCD_INITIAL_CLUSTER_STATE=$state
ETCD_AUTO_COMPACTION_RETENTION=1h
ETCD_LISTEN_CLIENT_URLS=https://0.0.0.0:2379
ETCD_ADVERTISE_CLIENT_URLS=https://$host:2379
ETCD_CLIENT_CERT_AUTH=true
ETCD_TRUSTED_CA_FILE=/etc/etcd/ca.pem
ETCD_CERT_FILE=/etc/etcd/member.pem
ETCD_KEY_FILE=/etc/etcd/member.key
ETCD_LISTEN_PEER_URLS=https://0.0.0.0:2380
ETCD_INITIAL_ADVERTISE_PEER_URLS=https://$host:2380
ETCD_PEER_CLIENT_CERT_AUTH=true
ETCD_PEER_TRUSTED_CA_FILE=/etc/etcd/ca.pem
ETCD_PEER_CERT_FILE=/etc/etcd/member.pem
ETCD_PEER_KEY_FILE=/etc/etcd/member.key
END
install -D -m 644 /dev/stdin /etc/systemd/system/etcd.service.d/patroni.conf <<END
[Unit]
After=network-online.target

[Service]
# With Debian's Type=notify, starting the unit would wait for a second machine.
Type=exec
Restart=always
RestartSec=2
END

# Patroni. Only the machine that becomes the first primary uses the section "bootstrap".
install -o postgres -m 600 /dev/stdin /etc/patroni/bootstrap.sql <<END
CREATE USER odradek PASSWORD '$(<"$secrets/odradek.password")';
CREATE DATABASE odradek OWNER odradek;
END
install -o postgres -m 600 /dev/stdin /etc/patroni/config.yml <<END
scope: odradek
name: $host

etcd3:
  # Use only the local member, so that no request waits for a silent machine.
  host: localhost:2379
  use_proxies: true
  protocol: https
  cacert: /etc/patroni/ca.pem
  cert: /etc/patroni/member.pem
  key: /etc/patroni/member.key

restapi:
  listen: 0.0.0.0:8008
  connect_address: $host:8008
  verify_client: required
  cafile: /etc/patroni/ca.pem
  certfile: /etc/patroni/member.pem
  keyfile: /etc/patroni/member.key

ctl:
  cacert: /etc/patroni/ca.pem
  certfile: /etc/patroni/member.pem
  keyfile: /etc/patroni/member.key

bootstrap:
  initdb: [data-checksums, encoding: UTF8, locale: C.UTF-8]
  post_bootstrap: psql --set ON_ERROR_STOP=1 --file /etc/patroni/bootstrap.sql --dbname
  dcs:
    # A standby is promoted after ttl, which must be at least loop_wait + 2 * retry_timeout.
    ttl: 20
    loop_wait: 2
    retry_timeout: 9
    failsafe_mode: true
    synchronous_mode: true
    synchronous_mode_strict: true
    # A synchronous standby has every acknowledged commit, however far it seems to lag.
    maximum_lag_on_failover: 1099511627776
    postgresql:
      use_pg_rewind: true
      remove_data_directory_on_rewind_failure: true
      parameters:
        max_connections: 200
        # A silent synchronous standby blocks commits for this time plus loop_wait.
        wal_sender_timeout: 4s
        # A standby that has missed more than this needs "patronictl reinit".
        wal_keep_size: 4GB
        max_slot_wal_keep_size: 4GB
        # Close the connections of a lost machine.
        tcp_keepalives_idle: 10
        tcp_keepalives_interval: 5
        tcp_keepalives_count: 4

postgresql:
  listen: 0.0.0.0:5432
  connect_address: $host:5432
  data_dir: /var/lib/postgresql/patroni
  bin_dir: $(printf '%s\n' /usr/lib/postgresql/*/bin | sort -V | tail -n 1)
  basebackup:
    checkpoint: fast
  use_unix_socket: true
  use_unix_socket_repl: true
  authentication:
    superuser:
      username: postgres
      password: "$(<"$secrets/postgres.password")"
      sslmode: verify-full
      sslrootcert: /etc/patroni/ca.pem
    replication:
      username: replicator
      password: "$(<"$secrets/replicator.password")"
      sslmode: verify-full
      sslrootcert: /etc/patroni/ca.pem
  parameters:
    unix_socket_directories: /var/run/postgresql
    password_encryption: scram-sha-256
    ssl: "on"
    ssl_cert_file: /etc/patroni/member.pem
    ssl_key_file: /etc/patroni/member.key
  pg_hba:
    - local all postgres peer
    - local replication replicator scram-sha-256
    - hostssl all odradek,postgres all scram-sha-256
    - hostssl replication replicator all scram-sha-256
END
install -D -m 755 /dev/stdin /usr/local/libexec/start-patroni <<'END'
#!/bin/sh
# Until all its members have joined, etcd reports version 3.0. Patroni would choose an obsolete API, and keep it.
cd /etc/patroni
until curl -sm 5 --noproxy '*' --cacert ca.pem --cert member.pem --key member.key https://localhost:2379/version |
    grep -q '"etcdcluster":"3\.[1-9]'; do
    sleep 1
done
exec patroni /etc/patroni/config.yml
END
install -D -m 644 /dev/stdin /etc/systemd/system/patroni.service.d/etcd.conf <<END
[Unit]
# At shutdown, a primary needs etcd to hand over its role.
After=etcd.service

[Service]
ExecStart=
ExecStart=/usr/local/libexec/start-patroni
Restart=always
RestartSec=2
END

systemctl daemon-reload
systemctl enable --quiet etcd patroni
systemctl restart etcd patroni

for other in "${others[@]}"; do
    if ! timeout 3 bash -c ": </dev/tcp/$other/2380" 2>/dev/null; then
        echo "Done. Now run this script on $other. If you already have, open its ports."
        exit
    fi
done
echo "Waiting for a primary and two standbys..."
export PGPASSWORD PGCONNECT_TIMEOUT=3 PGSSLMODE=verify-full PGSSLROOTCERT=$secrets/ca.pem
PGPASSWORD=$(<"$secrets/postgres.password")
url="postgresql://postgres@${hosts[0]},${hosts[1]},${hosts[2]}/odradek?target_session_attrs=primary"
query="SELECT count(*) = 2 AND bool_or(sync_state = 'sync') FROM pg_stat_replication WHERE state = 'streaming'"
SECONDS=0
until [[ $(psql "$url" -XAtc "$query" 2>/dev/null) == t ]]; do
    ((SECONDS < 300)) || fail "The database is not ready yet. See: journalctl -u etcd -u patroni"
    sleep 1
done
echo "The database is ready."
