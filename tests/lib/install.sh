# shellcheck shell=bash disable=SC2154 # The calling script sets top.
# Installs programs into target/tools. Each function calls not_run if its program cannot be had.

tools=$(realpath -m "$top/target/tools")

# Installs a conda-forge package into target/tools/NAME.   usage: need_conda NAME SPEC PROGRAM
need_conda() {
  [ ! -x "$tools/$1/bin/$3" ] || return 0
  command -v micromamba >/dev/null || not_run "$2 comes from conda-forge: install micromamba"
  say "fetching $2 from conda-forge"
  micromamba create --quiet --yes --prefix "$tools/$1" --override-channels --channel conda-forge "$2" \
    >/dev/null || not_run "cannot install $2 from conda-forge"
}

# Sets DOCKER_CLIENT to the Docker CLI with this major version.
need_docker_version() {
  if [ "$1" != 20 ]; then
    need_conda "docker-$1" "docker-cli=$1" docker
    DOCKER_CLIENT=$tools/docker-$1/bin/docker
    return
  fi
  (need_docker_client) || not_run "cannot fetch Debian's Docker CLI"
  need_docker_client
  [[ $("$DOCKER_CLIENT" --version) = "Docker version 20."* ]] || not_run "only Debian 12 has Docker CLI 20"
}

# Unpacks Debian's package without installing it, so that no service starts.
need_prometheus() {
  if [ ! -x "$tools/prometheus/usr/bin/promtool" ]; then
    say "fetching Debian's prometheus"
    mkdir -p "$tools/deb"
    (apt_lists && cd "$tools/deb" && apt-get -qq download prometheus) || not_run "cannot fetch prometheus"
    dpkg-deb -x "$tools"/deb/prometheus_*.deb "$tools/prometheus"
  fi
  PATH=$tools/prometheus/usr/bin:$PATH
}

# Installs packages from PyPI into the virtual environment target/tools/NAME, and activates it.
#   usage: need_pypi NAME PACKAGE…
need_pypi() {
  local venv=$tools/$1
  if [ ! -e "$venv/complete" ]; then
    say "fetching ${*:2} from PyPI"
    python3 -c 'import ensurepip' 2>/dev/null || (apt_get python3-venv) || not_run "cannot install python3-venv"
    python3 -m venv "$venv"
    "$venv/bin/pip" install --quiet --disable-pip-version-check --no-compile "${@:2}" ||
      not_run "cannot install ${*:2} from PyPI"
    touch "$venv/complete"
  fi
  PATH=$venv/bin:$PATH
}
