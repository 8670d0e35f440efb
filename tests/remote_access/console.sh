# shellcheck shell=bash
console=https://10.99.0.1:5000
join mgmt
start mgmt --set listen=0.0.0.0:5000 --set 'tls_proxy="127.0.0.1"'
await curl -sf --cacert ca/ca-cert.pem $console/login

expect 0 password curl -sS --cacert ca/ca-cert.pem --tls-max 1.2 $console/login
for version in -tls1_2 -tls1_3; do
  expect 0 Finished openssl s_client -connect 10.99.0.1:5000 $version -msg </dev/null
  mv output handshake
  expect 1 '^0$' grep -c CertificateRequest handshake
done
await pflex alert list --console $console

# The documented configuration, with only its file names replaced.
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=pflex.example \
  -addext subjectAltName=IP:10.99.0.1 -addext basicConstraints=CA:FALSE -keyout pflex.key -out pflex.pem 2>output
if command -v nginx >/dev/null; then
  {
    echo "daemon off; master_process off; pid nginx.pid; events {} http { access_log off;"
    for kind in client_body proxy fastcgi uwsgi scgi; do echo "${kind}_temp_path temp;"; done
    awk '/^```/ { inside = /nginx/; next } inside' "$DOCS/guides/console.md" | sed "s|/etc/ssl|$PWD|"
    echo "}"
  } >nginx.conf
  nginx -p "$PWD" -c nginx.conf -e nginx.log &
  await curl -s --cacert pflex.pem https://10.99.0.1/login
  expect 0 '^set-cookie: .*; Secure' curl -si --cacert pflex.pem -d user=admin \
    --data-urlencode "password=$(jq -r .password admin.json)" https://10.99.0.1/login
  expect 0 403 curl -si --cacert pflex.pem https://10.99.0.1/metrics
fi

stop mgmt
cp pflex.pem mgmt/https/server-cert.pem
cp pflex.key mgmt/https/server-key.pem
start mgmt --set listen=0.0.0.0:5000
await curl -sf --cacert pflex.pem $console/login
expect 6 "is not trusted" pflex alert list --console $console
SSL_CERT_FILE=pflex.pem await pflex alert list --console $console
