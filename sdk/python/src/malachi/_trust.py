"""The system's CAs on Linux and other Unix systems."""

import contextlib
import os
import re
import ssl

_BUNDLES = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",  # RHEL
    "/etc/pki/tls/certs/ca-bundle.crt",  # older RHEL
    "/etc/ssl/ca-bundle.pem",  # SUSE
    "/etc/pki/tls/cacert.pem",
    "/etc/ssl/cert.pem",  # Alpine
    "/opt/etc/ssl/certs/ca-certificates.crt",
)
_DIRECTORIES = ("/etc/ssl/certs", "/etc/pki/tls/certs", "/etc/security/certificates")
_HASHED = re.compile(r"/[0-9a-f]{8}\.[0-9]+$")


def add_system_cas(context: ssl.SSLContext) -> None:
    """Add the CAs that OpenSSL's defaults miss.

    Its paths are wrong in a Python that was built for another system, and in a directory it finds
    only files that are named after their hash.
    """
    paths: list[str] = []
    directories = os.environ.get("SSL_CERT_DIR", "").split(os.pathsep)
    if not any(directories) and not os.environ.get("SSL_CERT_FILE"):
        paths, directories = list(filter(os.path.isfile, _BUNDLES))[:1], list(_DIRECTORIES)
    for directory in directories:
        with contextlib.suppress(OSError):
            paths += (os.path.join(directory, name) for name in os.listdir(directory))
            context.load_verify_locations(capath=directory)
    # Parsing is slow, so skip the files that OpenSSL has read or reads on demand.
    known = [ssl.get_default_verify_paths().cafile or "", *filter(_HASHED.search, paths)]
    for path in filter(os.path.isfile, set(map(os.path.realpath, paths)) - set(map(os.path.realpath, known))):
        with contextlib.suppress(OSError):  # it is unreadable, or has no certificate
            context.load_verify_locations(path)
