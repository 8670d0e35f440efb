# shellcheck shell=bash
python3 -c '
import socket
lo = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
lo.bind(("lo", 0))
with open("capture", "wb", 0) as capture:
    while True:
        capture.write(lo.recv(1 << 17))
' &
await test -e capture
password=$(jq -r .password admin.json)

CA='' expect 5 PFLEX_TLS remote login admin --password-stdin <<<"$password"
expect 0 "logged in" remote login admin --password-stdin <<<"$password"

# Packets are captured in order, so the marker shows that the capture is complete.
echo end-of-capture >/dev/udp/10.99.0.1/9
await grep -aq end-of-capture capture
expect 0 '^[1-9]' grep -acF 'PRI * HTTP/2.0' capture
expect 1 '^0$' grep -acF -- "$password" capture
