"""Prints the path, title and body of each upload on one line.   usage: receiver.py ADDRESS PORT"""

import sys
from http.server import BaseHTTPRequestHandler, HTTPServer


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"])).decode(errors="replace")
        print(self.path, self.headers.get("Title", "-"), *body.split(), flush=True)
        self.send_response(200)
        self.end_headers()


HTTPServer((sys.argv[1], int(sys.argv[2])), Handler).serve_forever()
