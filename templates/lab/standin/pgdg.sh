#!/bin/sh
# pgdg.sh ROOT: write under ROOT an apt source that stands in for PGDG's, which the public pgvector image has.
# It offers Debian testing's builds of the releases that users get from PGDG, and the library that trixie lacks for them.
set -eu
source=/usr/share/kbpg-stand-in
architecture=$(dpkg --print-architecture)
# shellcheck disable=SC2016
archive=$(apt-get indextargets --format '$(REPO_URI)' 'Codename: trixie' | head -n 1)
mkdir -p "$1$source" "$1/etc/apt/sources.list.d"
echo "deb [trusted=yes] file:$source ./" > "$1/etc/apt/sources.list.d/pgdg.list"
cd "$1$source"

grep "_$architecture.deb$" <<END |
1f7a1d78159bd1e37628cb3b3e503e184157971fb1ee27a74873b513cac1d797 p/pgbouncer/pgbouncer_1.26.1-1_amd64.deb
5c6b5de6feeb8dd1a49430cd88e07d98f87ff90ecf44db1657ec660fec08cef2 p/pgbouncer/pgbouncer_1.26.1-1_arm64.deb
afc73240a185fd8f1b6e464455086258f080c5ae6d748b8c08c9da0e7dd5d1e2 p/pgbackrest/pgbackrest_2.60.0-1_amd64.deb
e1996b6b76440dcac70307dde277a91b4f3584a61f740a81dbbf4458a196fe6f p/pgbackrest/pgbackrest_2.60.0-1_arm64.deb
f2b4d9acff743ff71f5409ae301452ebbb37d0d8709cf46fc9ec755d7df803ff libx/libxml2/libxml2-16_2.15.4+dfsg-1+b1_amd64.deb
06acef645b03587c3c848c4c5859d9c29f1e2bbfe76b5e64f12838398c523f22 libx/libxml2/libxml2-16_2.15.4+dfsg-1+b1_arm64.deb
END
while read -r sha256 path; do
    file=${path##*/}
    if ! /usr/lib/apt/apt-helper -o APT::Sandbox::User=root download-file \
        "${archive}pool/main/$path" "$file" "SHA256:$sha256" >&2; then
        echo "if Debian has replaced $file, list its successor in templates/lab/standin/pgdg.sh" >&2
        exit 1
    fi
    dpkg-deb --field "$file"
    printf 'Filename: ./%s\nSize: %s\nSHA256: %s\n\n' "$file" "$(wc -c < "$file")" "$sha256"
done > Packages

test -s Packages
printf 'Label: PGDG stand-in\nDate: %s\nSHA256:\n %s %s Packages\n' \
    "$(date -uR)" "$(sha256sum < Packages | cut -d ' ' -f 1)" "$(wc -c < Packages)" > Release
