# shellcheck shell=bash disable=SC2016,SC2154
# Project discovery, and the output of `config`, `ps`, `ls` and `logs`.
in_directory() { (mkdir -p "$1" && cd "$1" && "${@:2}"); }
header() { "$@" | sed -n 1p | tr -s ' '; }
setting() { json "$1" compose "${@:2}" config --format json; }

check config_json '{"name":"output"*' setting .
check config_services 'app;pool' sorted compose config --services
check config_volumes data compose config --volumes
check config_profiles debug compose config --profiles
check config_images '*app:1' sorted compose config --images
check config_one_service '["app"]' json '.services | keys' compose config --format json app
check config_quiet 0 line_count compose config -q
check config_no_interpolate '$IMAGE' json .services.app.image compose config --no-interpolate --format json
COMPOSE_PROFILES=debug check profiles_variable 'app;debug;pool' sorted compose config --services
COMPOSE_PROJECT_NAME=variable check name_variable variable setting .name
COMPOSE_PROJECT_NAME=variable check name_option option setting .name -p option
check invalid_name 1 status compose -p 'Not Valid' config
check parent_directory output in_directory 'My App.2' setting .name
check project_directory myapp2 setting .name -f compose.yaml --project-directory 'My App.2'
check file_from_stdin output setting .name -f - <compose.yaml
echo LEVEL=file >other.env
check env_file file setting .services.app.environment.LEVEL --env-file other.env
echo 'services: {app: {environment: {LEVEL: override}}}' >compose.override.yaml
check override_file override setting .services.app.environment.LEVEL
echo 'services: {app: {imagee: x}}' >invalid.yaml
check invalid_file 1 status compose -f invalid.yaml config -q
check no_file 1 in_directory ../empty status compose ps
check unknown_option 1 status compose ps --absent
check unknown_command 1 status compose absent
check ps_before_up 'NAME *' header compose ps
check logs_before_up 0 line_count compose logs

step compose up -d
names() { compose ps --format '{{.Name}}' | sed -E 's/[a-z0-9]{25}$/TASK/'; }
check ps_names 'output-app-1;*' names
check ps_services 'app;pool' sorted compose ps --services
check ps_quiet 3 line_count compose ps -q
check ps_id_is_usable seeded cli exec "$(compose ps -q app)" cat /seed/file
check ps_name_is_usable seeded cli exec "$(compose ps --format '{{.Name}}' app)" cat /seed/file
check ps_json '*running*' json '[.Project, .Service, .State, .Health, .ExitCode, .Image]' compose ps --format json
check ps_json_fields '*Service*' json 'keys | join(" ")' compose ps --format json app
check ps_command '*seq 3*' compose ps --no-trunc --format '{{.Command}}' app
check ps_label value compose ps --format '{{.Label "test.label"}}' app
check ps_table 'SERVICE *' compose ps --format 'table {{.Service}}\t{{.State}}'
check ps_status Up matching '^\w+' compose ps --format '{{.Status}}' app
check ps_filter 0 line_count compose ps -q --filter status=exited
check ps_without_file 'app;pool' in_directory ../empty sorted compose -p output ps --services
check ls_header 'NAME STATUS*' header compose ls
check ls_quiet output compose ls -q
check ls_filter 0 line_count compose ls -q --filter name=absent
check ls_json '*running(3)*' json . compose ls --format json
eventually logs '1;2;3;start' output_of app
eventually logs_of_stderr 'start;start' with_stderr output_of pool
check logs_stream 2 line_count output_of pool
check logs_prefix 'app-1  | start' compose logs --tail 1 app
check logs_tail '3;start' output_of -n 2 app
check logs_index start with_stderr output_of --index 2 pool
check logs_timestamps 4 line_count matching '^[0-9-]{10}T[0-9:]{8}\.[0-9]{9}Z ' output_of -t app
check logs_since 4 line_count output_of --since 1h app
check logs_until 0 line_count output_of --until 1h app
compose_in_background logs -f --no-log-prefix app
eventually follow_history start grep -x start background.log
step inside app 'echo later >/proc/1/fd/1'
eventually follow later grep -x later background.log
finish INT
check follow_interrupt 130 echo "$finished"
for command in up down ps logs stop start restart pull config; do
  check "${command}_unknown_service" 1 status compose $command absent
done
step in_directory ../empty compose -p output down -v
check down_without_file running: running
