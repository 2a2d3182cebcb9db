"""An HTTPS server on loopback that stands in for a webhook."""

import base64
import json
import pathlib
import ssl
import subprocess
import tempfile
import threading
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Self

Json = dict[str, Any]
# A JSON document, which is sent with 200, or a status and a body.
Answer = Json | tuple[int, bytes]


def self_signed() -> tuple[ssl.SSLContext, bytes]:
    """A server's TLS context for 127.0.0.1, and its certificate as PEM."""
    with tempfile.TemporaryDirectory() as directory:
        command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out cert -days 1 -subj /CN=webhook"
        extensions = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=critical,CA:FALSE"]
        subprocess.run([*command.split(), *extensions], cwd=directory, check=True, capture_output=True)
        certificate, context = pathlib.Path(directory, "cert"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificate, pathlib.Path(directory, "key"))
        return context, certificate.read_bytes()


class WebhookServer:
    """Answers each POST with `respond(path, body)`, until its `with` block ends. The path has no query."""

    def __init__(self, respond: Callable[[str, Json], Answer]) -> None:
        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True

            def do_POST(self) -> None:
                answer = respond(self.path.partition("?")[0], json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
                status, body = answer if isinstance(answer, tuple) else (200, json.dumps(answer).encode())
                self.send_response(status)
                self.send_header("Content-Type", "application/json")
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *_: object) -> None:
                pass

        class Server(ThreadingHTTPServer):
            def handle_error(self, *_: object) -> None:
                """API servers drop connections, and refuse the certificate in some tests."""

        context, self.certificate = self_signed()
        self.server = Server(("127.0.0.1", 0), Handler)
        self.server.socket = context.wrap_socket(self.server.socket, server_side=True, do_handshake_on_connect=False)

    def __enter__(self) -> Self:
        threading.Thread(target=self.server.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.server.shutdown()
        self.server.server_close()

    def client_config(self, path: str = "/") -> Json:
        """The `clientConfig` that reaches this server."""
        return {"url": f"https://127.0.0.1:{self.server.server_port}{path}", "caBundle": base64.b64encode(self.certificate).decode()}
