"""A CA, and certificates for a syslog receiver and its clients."""

import subprocess

_SCRIPT = """
umask 077
key='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 365'
leaf="$key -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE"
openssl req -x509 $key -subj /CN=syslog-ca -addext keyUsage=keyCertSign -keyout ca.key -out ca.crt
openssl req -x509 $leaf -subj /CN=syslog -addext subjectAltName=IP:$1 -keyout server.key -out server.crt
openssl req -x509 $leaf -subj /CN=kbpg -keyout client.key -out client.crt
cat client.crt client.key > client.pem
"""


def create_certificates(directory, address):
    subprocess.run(["sh", "-ec", _SCRIPT, "sh", address], cwd=directory, check=True, capture_output=True)
