package laptop

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/malachilog/malachi/internal/testutil/testguide"
)

func TestReadmeAndStartGuidesWork(t *testing.T) {
	term := openArchive(t)
	readme := testguide.Read(t, "../../README.md")
	shell := readme.Language("sh")
	ran := 0
	block := func(text string) string {
		ran++
		return shell.Containing(text).Join(t)
	}
	guide := func(name string) testguide.Blocks {
		return testguide.Read(t, "../../docs/start/"+name).Language("sh")
	}
	const onPath = `export PATH="$PWD/bin:$PATH"` + "\n"

	term.serve(block("make run\n"), "is ready", []string{"4040", "4041"}, func() {
		term.run(block("produce clicks"), "one\ntwo\n")
		term.run(block("curl"), "12.5")
		term.run(onPath + guide("topic-kinds.md").Join(t))
		checkTerraform(term, readme.Language("terraform").Join(t))
	})
	term.in(".", "MAKEFLAGS=PICTURE=bin/burst.svg").run(block("make burst"), "exactly once")
	term.run("cat bin/burst.svg", "</svg>")
	term.serve(block("make run-s3"), ".seg", []string{"4040", "4041"}, func() {
		term.run(guide("local-development.md").Containing("notes").Join(t), "SEALED")
	})
	term.serve(block("make stack"), "Ctrl-C", []string{"4040", "4140", "4240", "4318", "7071", "9090"}, func() {
		term.run("bin/malachi cluster status --key-file malachi-stack/admin.key")
	})
	term.run(onPath+guide("tutorial.md").Join(t), "11000 records, 0 repeated or out of order")
	term.serve("make run-chat", "localhost:4080", []string{"4080"}, func() {
		term.run("curl -fsS http://localhost:4080/", "<script")
	})
	term.run("make docs && test -s bin/site/index.html")

	if testing.Short() {
		term.in(".", "MAKEFLAGS=PKGS=./internal/version").run(block("make test"), "DONE")
	} else {
		term.serve(block("make test")+"echo passed; sleep 3600", "\npassed", nil, func() {})
	}
	if ran != len(shell) {
		t.Errorf("ran %d of the README's %d shell blocks", ran, len(shell))
	}
}

// checkTerraform follows the README with Terraform and with OpenTofu. Two colleagues, whose builds
// of the provider differ, then share a lock file.
func checkTerraform(term terminal, config string) {
	t := term.t
	term.run("make terraform-provider")
	term.run(`cp bin/plugins/*/*/*/*/*/terraform-provider-malachi_v* bin/first; cp bin/first bin/second`)
	if isSigned := strings.Contains(term.run("uname"), "Darwin"); isSigned {
		term.run("codesign --force --sign - --identifier second bin/second")
	} else {
		term.run("echo >> bin/second")
	}
	for _, program := range []string{"terraform", "tofu"} {
		project := term.in(program+"-project", "PATH="+os.Getenv("REPO_ROOT")+"/.tools:"+os.Getenv("PATH"))
		project.write("main.tf", strings.ReplaceAll(config, `= "invoices"`, `= "invoices-`+program+`"`))
		first := project.in(".", "HOME="+term.in(program+"-first").Dir)
		second := project.in(".", "HOME="+term.in(program+"-second").Dir)

		first.run("../bin/first install")
		first.run(program+" init && "+program+" apply -auto-approve", "1 added")

		advice := regexp.MustCompile(`(?m)^  terraform (.*)`).FindStringSubmatch(second.run("../bin/second install"))
		if advice == nil {
			t.Fatal("install printed no command for a second build")
		}
		second.run("rm -r .terraform; " + program + " " + advice[1])
		for _, colleague := range []terminal{second, first} {
			colleague.run("rm -rf .terraform; "+program+" init -lockfile=readonly && "+program+" plan", "No changes")
		}
	}
	// The README's own command, which needs Go's caches from the real home directory.
	term.in(".", "HOME="+term.in("home").Dir).run(term.run(`go env | grep -E '^GO(CACHE|MODCACHE|PATH|ENV)=' |
		sed 's/^/export /'`)+"make terraform-install", "Installed")
}
