package ops

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/malachilog/malachi/internal/testutil/testport"
)

// Each case selects a page's shell blocks by keyword, and adds setup and follow-up commands.
func TestSingleBrokerExamplesWork(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	for _, p := range []struct{ page, word, before, next, seen string }{
		{page: "README.md", word: "printf", seen: `(?m)^one\ntwo$`},
		{page: "README.md", word: "curl", seen: `paid\\": ?12.5`},
		{page: "docs/start/local-development.md", word: "notes", seen: `SEALED .*\.seg`},
		{
			page: "docs/start/topic-kinds.md", word: "topic create",
			next: "malachi topic describe trades", seen: `murmur2`,
		},
		{
			page: "docs/operate/policies.md", word: "policy create", before: "malachi topic create orders",
			seen: `(?m)^retention_max_age +3d`,
		},
		{
			page: "docs/develop/consuming.md", word: "topic create",
			next: "echo hello | malachi produce orders; until grep -q ^hello ../printed.out; do sleep 0.1; done; " +
				"kill -INT %2; wait %2", seen: `(?m)^hello$`,
		},
		{
			page: "docs/reference/http.md", word: "Poll",
			before: "malachi topic create orders; " + header, seen: `"member"`,
		},
		{
			page: "docs/recover/restore.md", word: "flush",
			before: "malachi topic create clicks; echo hello | malachi produce clicks", seen: `(?m)^hello$`,
		},
		{
			page: "docs/secure/tls.md", word: "openssl",
			next: "printf 'data: here\\nadvertise: broker1\\nbootstrap: true\\n' | cat - printed.yaml > s.yaml; " +
				"openssl verify -x509_strict -CAfile ca.pem broker1.pem && malachi server --config s.yaml --check",
			seen: `is valid`,
		},
	} {
		t.Run(p.page+" "+p.word, func(t *testing.T) {
			raw, err := os.ReadFile(filepath.Join("../..", p.page))
			if err != nil {
				t.Fatal(err)
			}
			commands := blocksOf(string(raw)).Containing(p.word).Join(t)
			dir, ports := t.TempDir(), testport.Reserve(t, 2)
			_, rest, _ := strings.Cut(string(raw), p.word)
			_, yaml, _ := strings.Cut(rest, "```yaml\n")
			yaml, _, _ = strings.Cut(yaml, "```")
			own := strings.NewReplacer("127.0.0.1:4040", ports[0], "127.0.0.1:5040", ports[1], "--api :5040",
				"--api "+ports[1]+" --ops 127.0.0.1:0", "--group billing\n", "--group billing &\n")
			run(t, dir,
				own.Replace("exec > ../printed.out 2>&1; ln -s ../bin bin; export MALACHI_SERVER="+ports[0]+"\n"+
					"malachi dev --data malachi-data --api "+ports[0]+
					" --ops 127.0.0.1:0 --ready-file ready & until [ -s ready ]; do sleep 0.1; done\n"+
					"cat > printed.yaml <<'END'\n"+yaml+"END\n"+p.before+"\n"+commands+"\n"+p.next))
			out, err := os.ReadFile(filepath.Join(dir, "printed.out"))
			if err != nil || !regexp.MustCompile(p.seen).Match(out) {
				t.Errorf("%v, no %s in:\n%s", err, p.seen, out)
			}
		})
	}
}

// header is what pages set in their first example with curl.
const header = `H='Content-Type: application/json'; A=http://127.0.0.1:4040`
