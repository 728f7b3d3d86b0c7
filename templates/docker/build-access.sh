#!/bin/sh
# build-access.sh PYTHON_IMAGE BASE_IMAGES REQUIREMENT [DOCKER RUN OPTION...]
# Prints a line for each thing that an image build needs and this machine cannot get. Nothing is pulled or kept.
# BASE_IMAGES has a word IMAGE=MANIFEST_URL for each image.
python=$1 bases=$2 requirement=$3
shift 3

try() {
    what=$1
    shift
    output=$("$@" 2>&1 < /dev/null) && return
    reason=$(printf '%s\n' "$output" | grep . | head -n 1)
    printf '%s: %s\n' "$what" "${reason:-timed out}"
}

has_image() { docker image inspect "$1" > /dev/null 2>&1; }

# No credentials are sent, so the certificate does not matter.
request() { curl -q --silent --insecure --location --globoff --proto =https --max-time 10 "$@"; }

request_manifest_headers() {
    oci=application/vnd.oci.image docker=application/vnd.docker.distribution.manifest
    request --head --header "Accept: $oci.index.v1+json, $oci.manifest.v1+json, $docker.list.v2+json, $docker.v2+json" "$@" |
        tr -d '\r'
}

# Docker Hub counts each GET of a manifest against its limit, but no HEAD. Docker has no command that sends only a HEAD.
can_pull_anonymously() {
    headers=$(request_manifest_headers --url "$1")
    # From realm="URL",service="S",scope="P" to URL?service=S&scope=P
    login=$(printf '%s\n' "$headers" | sed -n 's/^www-authenticate: bearer realm=//Ip' | sed 's/",/?/; s/",/\&/g; s/"//g')
    if [ -n "$login" ]; then
        token=$(request --url "$login" | sed -n 's/.*"token": *"\([^"]*\)".*/\1/p')
        headers=$(request_manifest_headers --header "Authorization: Bearer $token" --url "$1")
    fi
    printf '%s\n' "$headers" | grep '^HTTP/' | tail -n 1 | grep -q '^[^ ]* 200' &&
        ! printf '%s\n' "$headers" | grep -qi '^ratelimit-remaining: 0'
}

# If an anonymous pull would fail, Docker's own attempt costs nothing of that limit. It uses `docker login`, or names the reason.
check_base_image() {
    has_image "$1" || can_pull_anonymously "$2" || try "$1" timeout 30 docker manifest inspect --insecure "$1"
}

if ! docker version > /dev/null 2>&1; then
    lists=$(mktemp -d) || exit
    try "Debian packages" timeout 30 apt-get update -qq --error-on=any -o Dir::State::lists="$lists" -o Dir::Cache="$lists"
    rm -r "$lists"
    exit
fi
if command -v curl > /dev/null; then
    for base in $bases; do
        check_base_image "${base%%=*}" "${base#*=}" &
    done
fi
if has_image "$python"; then
    set -- docker run --rm --pull never "$@" "$python" timeout 30
    try "Debian packages" "$@" apt-get update -qq --error-on=any &
    [ -z "$requirement" ] || try "Python packages" "$@" pip download -qq --retries 0 --no-deps --dest /tmp "$requirement"
fi
wait
