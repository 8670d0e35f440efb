# shellcheck shell=bash disable=SC2154 # It follows host_namespaces.sh.
size=(--device-size 512MiB)
name_hosts
# heard EVENT RULE OBJECT prints how often the webhook got this message.
heard() { jq -s --arg it "$*" 'map(select("\(.event) \(.alert.rule) \(.alert.object)" == $it)) | length' hooks; }
has_heard() { [ "$(heard "$@")" -gt 0 ]; }
alert_of() { pflex "$1" alert list -o json | jq -e ".[] | select(.object == \"sds $2\") | $3"; }

touch hooks
nsenter --net --target "${hosts[4]}" python3 -c '
import http.server
class Hook(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        with open("hooks", "ab") as hooks:
            hooks.write(self.rfile.read(int(self.headers["content-length"])) + b"\n")
        self.send_response(204)
        self.end_headers()
http.server.ThreadingHTTPServer(("10.99.0.4", 9999), Hook).serve_forever()' 2>/dev/null &

expect 0 "^password" setup 1 init --address 10.99.0.1 --device 1/disk "${size[@]}"
pflex 1 alert webhook http://10.99.0.4:9999/hook >output 2>&1
for n in 2 3; do
  invite
  expect 0 "this host runs .*mgmt" join $n --device $n/disk "${size[@]}"
  grep -q "^the console is at https://127.0.0.1:5000/" output
done
await pflex 1 status --check
for n in 2 3; do await pflex $n alert test; done

# Three consoles send one message, and share an acknowledgement.
kill -KILL "$(cat 3/host/sds/pid)"
await has_heard raised server-down sds h3
await alert_of 2 h3 .id
id=$(cat output)
pflex 2 alert acknowledge "$id" >output 2>&1
for n in 1 3; do await alert_of $n h3 '.state == "acknowledged"'; done
[ "$(heard raised server-down sds h3)" = 1 ]

# The sender loses its route to the webhook, and another console delivers. Under load, any console may be the sender.
for n in 1 2 3; do on $n ip route add unreachable 10.99.0.4; done
expect 0 "sds is running" setup 3 start
await holds '.reasons | any(.code == "alerts-failing")' status
sound=$(holds 'if .reasons | any(.code == "alerts-failing" and .object == "mgmt mgmt-h3") then 2 else 3 end' status)
on "$sound" ip route delete unreachable 10.99.0.4
await has_heard resolved server-down sds h3
for n in 1 $((5 - sound)); do on "$n" ip route delete unreachable 10.99.0.4; done
await pflex 1 status --check

# The first host dies, and then the quorum.
power_off 1
await has_heard raised server-down sds h1
await alert_of 2 h1 '.text | contains("Also down: mdm 1")'
# An acknowledgement travels with the record of a delivery, without which nobody would report the resolution.
await alert_of 2 h1 .id
pflex 2 alert acknowledge "$(cat output)" >acknowledged 2>&1
await alert_of 3 h1 '.state == "acknowledged"'
power_off 2
await has_heard raised cluster-silent cluster
setup 1 start >1/restart 2>&1 &
expect 0 "sds is running" setup 2 start
wait $!
await has_heard resolved cluster-silent cluster
await has_heard resolved server-down sds h1
await pflex 1 status --check
[ "$(heard raised server-down sds h1)" -le 2 ]

# A host that runs is removed with its console.
expect 0 "node h3 is removed" pflex 1 node remove h3 --yes
holds 'map(.name) == ["h1", "h2"]' node list >output
echo passed
