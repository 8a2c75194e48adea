#!/bin/bash
# Create the passwords and the certificate that the three database machines share.
set -euo pipefail
if (($# != 4)); then
    echo "usage: $0 DIRECTORY HOST HOST HOST" >&2
    exit 2
fi
openssl version >/dev/null # fails early if the package openssl is missing
umask 077
mkdir "$1" # fails if it exists, because a running cluster depends on its contents
cd "$1"
shift

printf '%s\n' "$@" >hosts
for role in odradek postgres replicator; do
    openssl rand -hex 24 >$role.password
done

names=DNS:localhost
for host; do
    if [[ $host =~ ^[0-9.]+$ ]]; then names+=,IP:$host; else names+=,DNS:$host; fi
done
create_certificate() {
    local output
    output=$(openssl req -x509 -config /dev/null -days 10950 -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-256 \
        -addext subjectKeyIdentifier=hash "$@" 2>&1) || { echo "$output" >&2 && return 1; }
}
create_certificate -subj "/CN=Patroni authority" -keyout ca.key -out ca.pem \
    -addext basicConstraints=critical,CA:TRUE -addext keyUsage=critical,keyCertSign
create_certificate -subj "/CN=Patroni member" -keyout member.key -out member.pem -CA ca.pem -CAkey ca.key \
    -addext authorityKeyIdentifier=keyid -addext extendedKeyUsage=serverAuth,clientAuth -addext "subjectAltName=$names"
rm ca.key # no further certificate is needed

echo "Copy $PWD to the other machines, and run install.sh on all three."
