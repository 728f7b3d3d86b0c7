#!/bin/sh
# build-access.sh PYTHON_IMAGE OTHER_IMAGES REQUIREMENT [DOCKER RUN OPTION...]
# Prints a line for each thing that an image build needs and this machine cannot get. Nothing is pulled or kept.
python=$1 others=$2 requirement=$3
shift 3

try() {
    what=$1
    shift
    output=$("$@" 2>&1 < /dev/null) && return
    reason=$(printf '%s\n' "$output" | grep . | head -n 1)
    printf '%s: %s\n' "$what" "${reason:-timed out}"
}

has_image() { docker image inspect "$1" > /dev/null 2>&1; }

if ! docker version > /dev/null 2>&1; then
    lists=$(mktemp -d) || exit
    try "Debian packages" timeout 30 apt-get update -qq --error-on=any -o Dir::State::lists="$lists" -o Dir::Cache="$lists"
    rm -r "$lists"
    exit
fi
for image in $python $others; do
    has_image "$image" || try "$image" timeout 30 docker manifest inspect --insecure "$image" &
done
if has_image "$python"; then
    set -- docker run --rm --pull never "$@" "$python" timeout 30
    try "Debian packages" "$@" apt-get update -qq --error-on=any &
    [ -z "$requirement" ] || try "Python packages" "$@" pip download -qq --retries 0 --no-deps --dest /tmp "$requirement"
fi
wait
