#!/bin/sh
# Written by kbpg. Prints how many WAL segments to transfer at once, like the backup agent's parallelism.py.
cores=$(nproc)
if grep -qs '^repo.-type=sftp$' "$(dirname "$0")/pgbackrest.conf"; then
    echo 4
elif [ "$cores" -lt 8 ]; then
    echo 8
elif [ "$cores" -gt 16 ]; then
    echo 16
else
    echo "$cores"
fi
