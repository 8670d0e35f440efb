# shellcheck shell=bash
join sds --address 10.99.0.1 --device disk --device-size 1GiB
join sdc --address 10.99.0.1
join mgmt
# Few descriptors, so that a few hundred connections fill each port.
printf '#!/bin/bash\nulimit -n 160\nexec %q "$@"\n' "$PROGRAM" >limited
chmod +x limited
PROGRAM=./limited start sds
PROGRAM=./limited start sdc
PROGRAM=./limited start mgmt --set listen=0.0.0.0:5000
await is_active sds
await is_active sdc
await curl -sf --cacert ca/ca-cert.pem https://10.99.0.1:5000/health

python3 -c '
import pathlib, signal, socket, ssl
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
tls.load_verify_locations("ca/ca-cert.pem")
grpc = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"
http = b"GET /health HTTP/1.1\r\nHost: 10.99.0.1\r\n\r\n"
held = []
for port in (9100, 9200, 8003, 8004, 5000):
    for _ in range(170):
        held.append(tls.wrap_socket(socket.create_connection(("10.99.0.1", port)), server_hostname="10.99.0.1"))
        held[-1].sendall(http if port == 5000 else grpc)
pathlib.Path("held").touch()
signal.pause()
' &
await test -e held

for port in 9200 8004 5000; do await curl -sf --cacert ca/ca-cert.pem "https://10.99.0.1:$port/health"; done
for process in sds1 sdc1; do expect 0 "$process *warn" pflex log-level warn --of $process; done
