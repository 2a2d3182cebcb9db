"""An API server as a client sees it, and its answers without what differs from server to server by right."""

import base64
import http.client
import json
import pathlib
import re
import ssl
import tempfile
import time
import urllib.parse

import yaml

JSON = "application/json"
# What the server makes up, and what stands for it.
MADE_UP = [
    (re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"), "UID"),
    # The times that are sent are of 2020.
    (re.compile(r"20(?!20)\d\d-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z"), "NOW"),
    (re.compile(r"10\.43\.\d+\.\d+"), "CLUSTER-IP"),
    (re.compile(r"(?<=kube-api-access-)\w{5}|(?<=generated-)\w{5}"), "RANDOM"),
    (re.compile(r'(?<=odePort":)3\d{4}|(?<=value: )3\d{4}|(?<=\d:)3\d{4}(?=/)'), "30000"),
    (re.compile(r'(?<=resourceVersion":")\d+|(?<=resourceVersion: ["\'])\d+|(?<="continue":")[^"]+|(?<=, current: )\d+'), "SOME"),
    (re.compile(r'(?<=")(\d+m)?\d+s(?="[,\]])'), "SECONDS"),
]


class Server:
    """One connection of a kubeconfig's user."""

    def __init__(self, kubeconfig, token=None):
        with open(kubeconfig, encoding="utf-8") as file:
            config = yaml.safe_load(file)
        self.kubeconfig = pathlib.Path(kubeconfig)
        cluster, user = config["clusters"][0]["cluster"], {"token": token} if token else config["users"][0]["user"]
        self.tls = ssl.create_default_context(cadata=base64.b64decode(cluster["certificate-authority-data"]).decode())
        self.headers = {"User-Agent": "beside", "Accept": JSON}
        if "token" in user:
            self.headers["Authorization"] = f"Bearer {user['token']}"
        else:
            with tempfile.NamedTemporaryFile() as file:
                file.write(base64.b64decode(user["client-certificate-data"]) + base64.b64decode(user["client-key-data"]))
                file.flush()
                self.tls.load_cert_chain(file.name)
        self.connection = http.client.HTTPSConnection(urllib.parse.urlsplit(cluster["server"]).netloc, context=self.tls, timeout=60)

    def stranger(self, token):
        """The same server, for who has only this token."""
        return Server(self.kubeconfig, token)

    def exchange(self, method, path, body=None, media=JSON, **headers):
        """The head of the answer, and its bytes. A body that is neither text nor bytes is sent as JSON."""
        headers = self.headers | {name.replace("_", "-").title(): value for name, value in headers.items()}
        if body is not None:
            headers["Content-Type"] = media
            body = body if isinstance(body, bytes) else (body if isinstance(body, str) else json.dumps(body)).encode()
        self.connection.request(method, path, body, headers)
        answer = self.connection.getresponse()
        return answer, answer.read()

    def send(self, *request, **headers):
        """The head of the answer, and its text."""
        head, body = self.exchange(*request, **headers)
        return head, body.decode(errors="replace")

    def until(self, *request, status=200):
        """Asks again and again, until the answer has this status."""
        deadline = time.monotonic() + 60
        while (answer := self.send(*request))[0].status != status:
            assert time.monotonic() < deadline, answer[1]
            time.sleep(0.1)

    def get(self, path, **headers):
        """What is at a path, as it is."""
        return json.loads(self.send("GET", path, **headers)[1])

    def ask(self, *request, **headers):
        """An answer that can be compared with another server's."""
        head, text = self.send(*request, **headers)
        media = head.getheader("Content-Type", "")
        body = read(plain(text), media)
        if isinstance(body, dict) and body.get("reason") == "Invalid" and body.get("details", {}).get("causes"):
            # The message is made of the causes, whose order is often that of a map of Go's.
            causes = body["details"].pop("causes")
            body["message"] = {f"{cause.get('field')}: {cause['message']}" for cause in causes}
        for one in [body, *(body.get("items") or [])] if isinstance(body, dict) else []:
            # They stand in the order of their seconds.
            (one.get("metadata") or {}).get("managedFields", []).sort(key=lambda entry: (entry["manager"], entry.get("subresource", "")))
            for at, column in enumerate(one.get("columnDefinitions") or []):
                # An age of whole minutes looks like a quantity.
                for cells in (row["cells"] for row in one["rows"] if column["name"] == "Age"):
                    cells[at] = "SECONDS" if re.fullmatch(r"\d+m", str(cells[at])) else cells[at]
        return {"code": head.status, "media": media, "warnings": set(head.headers.get_all("Warning", [])), "body": body}


def plain(text):
    """Without what a server has made up."""
    for pattern, stand_in in MADE_UP:
        text = pattern.sub(stand_in, text)
    return text


def read(text, media):
    """A document, or the events of a watch; the text itself if it is neither."""
    if "yaml" in media:
        return yaml.safe_load(text)
    for parse in (json.loads, lambda lines: [json.loads(line) for line in lines.splitlines()]):
        try:
            return parse(text)
        except ValueError:
            pass
    return text
