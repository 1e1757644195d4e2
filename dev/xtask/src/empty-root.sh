#!/bin/sh
# empty-root.sh BINARY PORT [EMULATOR]: runs a static `tenure` in a root with only the files of the Dockerfile. It takes a lock in a
# real Redis over TLS, and computes a schedule in a time zone.
set -eu
binary=$(realpath "$1") port=$2 emulator=${3:-} folder=$(mktemp -d)
trap 'kill "${server:-}"; rm -r "$folder"' EXIT
cd "$folder"
install -D "$binary" root/usr/local/bin/tenure
[ -z "$emulator" ] || cp "$(command -v "$emulator")" root/

mkdir -p root/etc/ssl/certs
authority=root/etc/ssl/certs/ca-certificates.crt
certificate() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 "$@"; }
certificate -subj /CN=authority -keyout authority.key -out $authority
certificate -subj /CN=server -keyout server.key -out server.crt -CA $authority -CAkey authority.key \
    -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE
redis-server --bind 127.0.0.1 --port 0 --tls-port "$port" --tls-cert-file server.crt --tls-key-file server.key \
    --tls-auth-clients no --save '' >/dev/null &
server=$!

tenure() {
    env -i "$(command -v unshare)" --map-root-user --root=root ${emulator:+"/$emulator"} /usr/local/bin/tenure \
        --store "rediss://127.0.0.1:$port" "$@"
}
tenure acquire --wait 30s --for 1m --ticket-file /ticket image
status=0
tenure acquire --no-wait --for 1m image || status=$?
[ $status = 75 ]
tenure release --ticket-file /ticket
echo '30 1 * * * true' >root/crontab
tenure cron --check --app image --tz Europe/Berlin /crontab
