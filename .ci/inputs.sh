# shellcheck shell=bash
# What the result of each stage depends on. A file is an input unless a rule here excludes it.

# Usage: list_inputs STAGE
list_inputs() {
  case $1 in
  generated) files_with proto gen console sdk docs/alerts.md ;;
  lint) files_with && files '*.go' '*go.mod' '*go.sum' ;;
  lint-scripts) files_with .github && files '*.sh' ;;
  lint-sdks) files_with sdk console examples e2e/oidc e2e/schemas cmd/malachi/iceberg/testdata ;;
  sdks) files_with sdk examples e2e/conformance docs/develop/feeds.md && broker ;;
  console) files_with sdk console e2e/oidc internal/settings/testdata && broker ;;
  chaos | chaos-long) files_with e2e/drill && broker ;;
  quickstarts) files_with sdk examples e2e/clients e2e/conformance docs/develop/{clients,state}.md && broker ;;
  deployments)
    files_with deploy tools sdk cmd/malachi/iceberg e2e/{bench,stack} docs/{data/ingestion,reference/commands}.md &&
      broker && sources -C e2e/bench -test ./...
    ;;
  containers) files_with deploy tools e2e/containers cmd/malachi/iceberg docs/{start/install,kubernetes}.md && broker ;;
  sim) files_with e2e/sim | grep -vE '\.md$|^e2e/sim/(scale|scenarios)/' ;;
  *) files ;; # the stages of Go tests keep a result for each package or switch
  esac
}

files() { git -c core.quotePath=false ls-files --cached --others --exclude-standard -- "$@"; }

# Prints the given paths, the Go code that they import, and all files of no known kind.
files_with() {
  files ':!*.go' ':!*.md' ':!*/testdata/*' ':!'{.github,console,deploy,docs,e2e,examples,sdk,terraform}/ || return
  local path packages=()
  for path; do
    files "$path"
    if [ -d "$path" ] && [ ! -e "$path/go.mod" ] && [ -n "$(files "$path/*.go")" ]; then packages+=("./$path/..."); fi
  done
  ((${#packages[@]} == 0)) || sources -C . -test "${packages[@]}"
}

broker() { sources -C . ./cmd/malachi; }

# Usage: sources -C MODULE [-test] PACKAGE...
# Prints the files of this repository that are compiled into the packages.
sources() {
  # shellcheck disable=SC2016 # a Go template
  go list "$1" "$2" -e -deps -buildvcs=false -f '{{range .GoFiles}}{{$.Dir}}/{{println .}}{{end}}
{{range .EmbedFiles}}{{$.Dir}}/{{println .}}{{end}}' "${@:3}" | sed -n "\|//|d; s|^$PWD/||p"
}

# Usage: hash_inputs STAGE
# Prints a hash of the environment, and of the inputs' names, modes and contents.
hash_inputs() {
  local -x GIT_INDEX_FILE=${logs:?}/$BASHPID.index
  rm -f "$GIT_INDEX_FILE"
  list_inputs "$1" | sort -u | git update-index --add --remove --info-only --stdin || return
  { git ls-files --stage && echo "${environment:?}"; } | git hash-object --stdin
}
