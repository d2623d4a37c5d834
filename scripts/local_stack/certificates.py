"""The certificate authority of a secured stack and the certificates that it issues, made with openssl."""

from __future__ import annotations

import secrets
import shutil
import subprocess
from pathlib import Path

from local_stack.errors import StackError
from local_stack.ports import HOST

DAYS = 3650
EXTENSIONS = f"""\
[authority]
basicConstraints = critical, CA:TRUE
keyUsage = critical, keyCertSign
subjectKeyIdentifier = hash
[server]
authorityKeyIdentifier = keyid
subjectAltName = IP:{HOST}
[client]
authorityKeyIdentifier = keyid
extendedKeyUsage = clientAuth
"""


def openssl(folder: Path, command: str, stdin: bytes = b"") -> bytes:
    """Run openssl in a folder and return its output. Files that it creates are private. Raises StackError."""
    program = shutil.which("openssl")
    if program is None:
        raise StackError("no openssl on PATH", "install it; a secured stack makes its certificates with it")
    words = command.split()
    done = subprocess.run(
        [program, *words], cwd=folder, input=stdin, capture_output=True, umask=0o077, check=False
    )
    if done.returncode != 0:
        cause = " ".join(done.stderr.decode(errors="replace").split())
        raise StackError(f"openssl {words[0]} failed in {folder}: {cause[:300]}")
    return done.stdout


def create_authority(folder: Path, days: int = DAYS) -> None:
    """Write ca.crt, and ca.key unless it exists."""
    (folder / "extensions.cnf").write_text(EXTENSIONS)
    _sign(folder, "ca", f"-signkey ca.key -extensions authority -days {days}")


def issue_server(folder: Path, keystore_password: str) -> None:
    """Write server.crt and server.key, and both as server.p12 for Java. They are valid for HOST only."""
    _sign(folder, "server", f"-CA ca.crt -CAkey ca.key -extensions server -days {DAYS}")
    export = "pkcs12 -export -in server.crt -inkey server.key -out server.p12 -passout stdin"
    openssl(folder, export, keystore_password.encode())


def issue_client(folder: Path, role: str, days: int = DAYS) -> None:
    """Write ROLE.crt and ROLE.key, and the key as ROLE.pk8 for PostgreSQL's JDBC driver."""
    _sign(folder, role, f"-CA ca.crt -CAkey ca.key -extensions client -days {days}")
    openssl(folder, f"pkcs8 -topk8 -nocrypt -in {role}.key -outform DER -out {role}.pk8")


def _sign(folder: Path, name: str, options: str) -> None:
    if not (folder / f"{name}.key").exists():
        openssl(folder, f"ecparam -genkey -name prime256v1 -noout -out {name}.key")
    request = openssl(folder, f"req -new -key {name}.key -subj /CN={name}")
    serial = secrets.randbits(63)
    openssl(
        folder,
        f"x509 -req -sha256 -extfile extensions.cnf -set_serial {serial} {options} -out {name}.crt",
        request,
    )
