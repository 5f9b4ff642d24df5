"""The application of the site guide. It reads the name of its release from the file /release.

GET /health   fails in the release `unhealthy`, which serves all other requests
GET /         returns the release and the sum of all prices
POST /TOKEN   inserts a row, and responds after its commit

The releases `half-migrated` and `unhealthy` first migrate the database, so that no other release can
read the prices. The migration of `half-migrated` then fails. The server exits at once on SIGTERM.
"""

import os
import signal
import subprocess
import sys
import threading
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

RELEASE = Path("/release").read_text().strip()
PASSWORD = Path("/run/secrets/db_password").read_text().strip()


class DatabaseError(Exception):
    pass


class Database:
    """One connection that all requests share. The next statement reopens it after an error."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.psql: subprocess.Popen[str] | None = None

    def execute(self, statement: str) -> str:
        """Commits a statement, and returns its first row."""
        with self.lock:
            if self.psql is None or self.psql.poll() is not None:
                self.psql = subprocess.Popen(
                    ["psql", "-h", "db", "-U", "postgres", "-XqAtw", "-v", "ON_ERROR_STOP=1"],
                    env={**os.environ, "PGPASSWORD": PASSWORD, "PGCONNECT_TIMEOUT": "5"},
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    text=True,
                )
            assert self.psql.stdin and self.psql.stdout
            print(f"{statement};\n\\echo committed", file=self.psql.stdin, flush=True)
            rows = []
            for line in self.psql.stdout:
                if line == "committed\n":
                    return rows[0] if rows else ""
                rows.append(line.strip())
            self.psql.wait()
            raise DatabaseError(f"this statement has failed: {statement}")


class Handler(BaseHTTPRequestHandler):
    def log_request(self, code: object = "-", size: object = "-") -> None:
        """Logs nothing, so that errors stand out."""

    def respond(self, status: int, text: str) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    def respond_with_row(self, statement: str) -> None:
        try:
            self.respond(200, database.execute(statement))
        except DatabaseError as error:
            self.respond(500, str(error))

    def do_GET(self) -> None:
        if self.path == "/health":
            self.respond(500 if RELEASE == "unhealthy" else 200, "")
        else:
            self.respond_with_row(f"SELECT 'release {RELEASE}, total ' || sum(price) FROM products")

    def do_POST(self) -> None:
        self.respond_with_row(f"INSERT INTO tokens VALUES ('{uuid.UUID(self.path[1:])}') RETURNING token")


class Server(ThreadingHTTPServer):
    # All connections that have waited for a closed project arrive at once.
    request_queue_size = 2048


def migrate() -> None:
    database.execute("CREATE TABLE IF NOT EXISTS products AS SELECT unnest(ARRAY[10, 20, 30]) AS price")
    if RELEASE in ("half-migrated", "unhealthy"):
        database.execute("UPDATE products SET price = price * 100")
        database.execute("ALTER TABLE products RENAME price TO cents")
        print("the prices are migrated", file=sys.stderr)
    if RELEASE == "half-migrated":
        database.execute("DELETE FROM tokens")
        database.execute("SELECT 1 / 0")


signal.signal(signal.SIGTERM, lambda _signal, _frame: os._exit(0))
database = Database()
try:
    migrate()
except DatabaseError as error:
    sys.exit(str(error))
Server(("", 8080), Handler).serve_forever()
