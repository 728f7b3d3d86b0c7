#!/bin/sh
# waiting-uploads.sh CONFIG DATA_MOUNT SECONDS
#
# The first line has the types of the repositories, in order. Each further line has the numbers of the repositories
# that hold some WAL file, which has been waiting since its first upload more than SECONDS ago (see archive.sh).
[ -e "$1" ] || exit 0
sed -n 's/^# \([a-z0-9]*\)$/\1/p' "$1" | xargs

identifier=$(od -An -tu8 -N8 "$2/pgdata/global/pg_control") || exit 0
find "$2/.archive/${identifier##* }/stored" -type f -printf '%T@ %f\n' 2> /dev/null |
    sed 's/\.\([0-9]\)$/ \1/' |
    awk -v cutoff=$(($(date +%s) - $3)) '
        { holders[$2] = holders[$2] " " $3 }
        $1 < cutoff { overdue[$2] = 1 }
        END { for (name in overdue) print holders[name] }' |
    sort -u
