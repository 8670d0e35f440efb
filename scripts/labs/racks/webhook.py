"""The receiver of the cluster's alerts."""

import json
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from lab.process import Background


class Webhook:
    def __init__(self, address: str) -> None:
        deaths: Counter[str] = Counter()

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                message = json.loads(self.rfile.read(int(self.headers["content-length"])))
                if message["event"] == "raised" and message["alert"]["rule"] == "server-down":
                    deaths[message["alert"]["object"].removeprefix("sds ")] += 1
                self.send_response_only(204)
                self.end_headers()

        server = ThreadingHTTPServer((address, 0), Handler)
        Background("the webhook", server.serve_forever)
        self.url = f"http://{address}:{server.server_port}/"
        # How often each server was reported down.
        self.deaths = deaths
