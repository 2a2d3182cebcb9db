"""A guestbook: POST / stores a message in PostgreSQL, GET / shows the newest ones, and GET /messages lists all of them as JSON.

The database is named by libpq's variables: PGHOST, PGUSER and PGPASSWORD.
"""

import html
import json
import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import closing
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

import psycopg2  # type: ignore[import-untyped]

PORT = 8080
MAX_BODY_BYTES = 16384
MAX_MESSAGE_CHARACTERS = 1000
MESSAGES_ON_PAGE = 100

# The lock keeps replicas that start together from both creating the table.
SCHEMA = """
SELECT pg_advisory_xact_lock(1);
CREATE TABLE IF NOT EXISTS messages (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, message text NOT NULL)
"""

PAGE = """<!doctype html>
<html lang="en">
<meta name="viewport" content="width=device-width">
<title>{title}</title>
<h1>{title}</h1>
<form method="post">
<label>Message <input name="message" maxlength="{limit}" required autofocus></label> <button>Sign</button>
</form>
<ul>
{items}</ul>
"""


def execute(statement: str, *parameters: object) -> list[str]:
    """Runs a statement, commits it, and returns the first column of its rows."""
    with closing(psycopg2.connect(connect_timeout=5, tcp_user_timeout=10000)) as connection, connection, connection.cursor() as cursor:
        cursor.execute(statement, parameters)
        return [row[0] for row in cursor] if cursor.description else []


class Handler(BaseHTTPRequestHandler):
    timeout = 30

    def do_GET(self) -> None:
        routes = {"/": self.show_page, "/messages": self.list_messages, "/healthz": lambda: self.reply(HTTPStatus.OK, "ok\n")}
        self.route(routes)

    def do_POST(self) -> None:
        self.route({"/": self.add_message})

    def route(self, routes: dict[str, Callable[[], None]]) -> None:
        action = routes.get(urlsplit(self.path).path)
        if action is None:
            return self.reply(HTTPStatus.NOT_FOUND, "There is no such page.\n")
        try:
            action()
        except psycopg2.Error as error:
            self.log_error("database request failed: %s", error)
            self.reply(HTTPStatus.SERVICE_UNAVAILABLE, "The database is not available. Try again in a moment.\n")

    def show_page(self) -> None:
        messages = execute("SELECT message FROM messages ORDER BY id DESC LIMIT %s", MESSAGES_ON_PAGE)
        items = "".join(f"<li>{html.escape(message)}</li>\n" for message in messages)
        title = html.escape(os.environ.get("TITLE", "Guestbook"))
        self.reply(HTTPStatus.OK, PAGE.format(title=title, limit=MAX_MESSAGE_CHARACTERS, items=items), "text/html")

    def list_messages(self) -> None:
        self.reply(HTTPStatus.OK, json.dumps(execute("SELECT message FROM messages ORDER BY id")) + "\n", "application/json")

    def add_message(self) -> None:
        try:
            message = self.read_message()
        except ValueError as error:
            return self.reply(HTTPStatus.BAD_REQUEST, f"The message was not stored: {error}.\n")
        execute("INSERT INTO messages (message) VALUES (%s)", message)
        self.reply(HTTPStatus.SEE_OTHER, "Stored.\n")

    def read_message(self) -> str:
        length = int(self.headers.get("Content-Length", "0"))
        if not 0 < length <= MAX_BODY_BYTES:
            raise ValueError(f"the form must have 1 to {MAX_BODY_BYTES} bytes")
        body = self.rfile.read(length)
        if len(body) < length:
            raise ValueError("the form is incomplete")
        message = parse_qs(body.decode(), errors="strict").get("message", [""])[0]
        if not 0 < len(message) <= MAX_MESSAGE_CHARACTERS or "\0" in message:
            raise ValueError(f"the field 'message' must have 1 to {MAX_MESSAGE_CHARACTERS} characters, none of them NUL")
        return message

    def reply(self, status: HTTPStatus, text: str, content_type: str = "text/plain") -> None:
        body = text.encode()
        self.send_response(status)
        if status == HTTPStatus.SEE_OTHER:
            self.send_header("Location", "/")
        self.send_header("Content-Type", f"{content_type}; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        if getattr(self, "path", "") != "/healthz":
            super().log_request(code, size)


def main() -> None:
    # A container's first process ignores every signal that it has no handler for.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    while True:
        try:
            execute(SCHEMA)
            break
        except psycopg2.OperationalError as error:
            print(f"waiting for the database: {str(error).strip()}", file=sys.stderr)
            time.sleep(1)
    ThreadingHTTPServer(("", PORT), Handler).serve_forever()


if __name__ == "__main__":
    main()
