# fish completion for skep. To load it: skep completion fish | source

function __skep_candidates
    set -l words (commandline -opc)
    set -l prefix (commandline -ct)
    set -e words[1]
    # Fails if there is no candidate, so that fish completes file names.
    skep __complete $words "$prefix" 2>/dev/null | string match '*'
end

complete -c skep -f -n '__skep_candidates >/dev/null' -a '(__skep_candidates)'
