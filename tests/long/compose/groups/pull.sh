# shellcheck shell=bash disable=SC2016,SC2154
# When a moved tag takes effect. The sides run at the same time, so each has its own repository.
export MOVING=moving-$side:latest
publish() { step push_image "$MOVING" "{\"Env\": [\"PATH=/bin\", \"VERSION=$1\"]}"; }
version_after() { compose "$@" >&2 && inside app 'echo $VERSION'; }

publish 1
check never 1 status compose up -d --pull never
check missing 1 version_after up -d
publish 2
check unchanged_up 1 version_after up -d
check recreate 1 version_after up -d --force-recreate
check run 1 compose run --rm app sh -c 'echo $VERSION'
step compose down
check up_after_down 1 version_after up -d
check pull_restarts_nothing 1 version_after pull
check restart_after_pull 1 version_after restart
check up_after_pull 2 version_after up -d
publish 3
check always_option 3 version_after up -d --pull always
publish 4
POLICY=always check always_policy 4 version_after up -d
check quiet 0 line_count compose pull -q
check pull_absent 1 status compose pull absent
check ignore_failures 0 status compose pull --ignore-pull-failures absent
check up_absent 1 status compose up -d absent
check failed_up_creates_nothing 'app running' states
