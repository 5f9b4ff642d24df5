# shellcheck shell=bash disable=SC2016,SC2154
# Builds with Docker.
export SIDE=$side SKEP_BUILDER=docker PATH=$engine_programs/bin:$PATH
mkdir source
echo hidden >token
echo first >source/page
cat >source/Appfile <<'DOCKERFILE'
ARG BASE
FROM $BASE AS app
ARG WORD
RUN --mount=type=secret,id=token echo "$WORD $(cat /run/secrets/token)" >/built
COPY page /page
FROM scratch
DOCKERFILE
check missing_image 1 status compose up -d --no-build
step compose up -d
check arguments_and_secrets 'a b hidden' inside app 'cat /built'
step inside app 'touch /mark'
step compose up -d --build
check unchanged_build 0 status inside app 'ls /mark'
echo second >source/page
step compose up -d
check no_build_by_default first inside app 'cat /page'
step compose build
check build_restarts_nothing first inside app 'cat /page'
step compose up -d
check changed_build second inside app 'cat /page'
rm source/page
check failed_build 1 status compose up -d --build
check runs_after_failed_build second inside app 'cat /page'
