#!/bin/sh
# If less than a tenth of the data's file system is free, prints what uses it: kilobytes, a tab, the path and a NUL.
# The sizes of files begin with f. A large tree is cut short, so that the diagnosis stays quick.
data=$1
[ "$(($(stat -f -c '10 * %a < %b' "$data" 2>/dev/null || echo 0)))" = 1 ] || exit 0
exec 2>/dev/null
find "$data/" "$data/pgdata/" -maxdepth 1 -type f -size +1024k -printf 'f%k\t%p\0'
timeout 1.5 find "$data/" "$data/pgdata/" -mindepth 1 -maxdepth 1 -type d ! -name pgdata -exec du -0sxk {} +
timeout 0.5 find "$(stat -c %m "$data/")" -xdev -samefile "$data/" -prune -o \
  -type f -size +1100M -exec du -0k {} \;
exit 0
