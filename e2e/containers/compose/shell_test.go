package compose

import (
	"crypto/rand"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/testutil/testguide"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

const repository = "../../.."

// errorLine finds what a command reports as an error or a warning, even if it then succeeds.
var errorLine = regexp.MustCompile(
	`(?im)^.*\b(error|warn|warning|fail|failed|failing|unavailable|degraded|refused|denied)\b.*$`)

// harmlessLine matches a line of a healthy cluster's status, the warning that the README names,
// and the notice that Compose uses its own builder on Debian 12.
var harmlessLine = regexp.MustCompile(`^(Can fail now:|warning +upload list )|buildx isn't installed`)

// shell runs scripts in a temporary directory, against the engine of TEST_DOCKER_HOST.
type shell struct {
	testguide.Shell

	t *testing.T
}

// newShell passes on none of the user's COMPOSE_ or MALACHI_ variables. Scripts name what they
// create after $COMPOSE_PROJECT_NAME, which is unique.
func newShell(t *testing.T) *shell {
	engine := os.Getenv("TEST_DOCKER_HOST")
	if engine == "" {
		t.Skip("make compose-test runs it")
	}
	if !strings.HasPrefix(engine, "unix://") {
		t.Fatalf("DOCKER_HOST is %s; want a unix:// address, because clients use published ports on loopback", engine)
	}
	root, err := filepath.Abs(repository)
	if err != nil {
		t.Fatal(err)
	}
	return &shell{t: t, Shell: testguide.Shell{Dir: t.TempDir(), Env: []string{
		"PATH=" + filepath.Join(root, "bin") + ":" + os.Getenv("PATH"),
		"HOME=" + t.TempDir(), // hides the user's connection profiles
		"TMPDIR=" + t.TempDir(),
		"DOCKER_CONFIG=" + filepath.Join(os.Getenv("HOME"), ".docker"), // has the Compose plugin
		"DOCKER_HOST=" + engine,
		"BUILDX_CONFIG=" + t.TempDir(), // hides the user's default builder, which can be remote
		"TEST_DOCKER_BUILT_IN=" + os.Getenv("TEST_DOCKER_BUILT_IN"),
		"COMPOSE_PROJECT_NAME=malachi-test-" + strings.ToLower(rand.Text()[:8]),
		"REPOSITORY=" + root,
	}}}
}

// run fails the test if the script fails or prints an error.
func (s *shell) run(script string) string {
	s.t.Helper()
	began := time.Now()
	out, err := s.Run(script)
	if err != nil {
		s.t.Fatal(err)
	}
	if lines := slices.DeleteFunc(errorLine.FindAllString(out, -1), harmlessLine.MatchString); len(lines) > 0 {
		s.t.Errorf("%s\nprinted %q:\n%s", script, lines, out)
	}
	first, _, _ := strings.Cut(script, "\n")
	s.t.Logf("%5.1f s  %.90s", time.Since(began).Seconds(), first)
	return out
}

// await repeats a script until it succeeds.
func (s *shell) await(what, script string) {
	s.t.Helper()
	testwait.NoError(s.t, what, func() error {
		_, err := s.Run(script)
		return err
	})
}

// cleanUp runs the script remove when the test ends. After a failure, it first runs printLogs.
func (s *shell) cleanUp(printLogs, remove string) {
	s.t.Cleanup(func() {
		if s.t.Failed() {
			logs, _ := s.Run(printLogs)
			s.t.Log(logs)
		}
		if _, err := s.Run(remove); err != nil {
			s.t.Error(err)
		}
	})
}

// readBlocks returns the shell blocks of a page that run docker. There must be count of them.
func readBlocks(t *testing.T, page string, count int) []string {
	t.Helper()
	var blocks []string
	for _, b := range testguide.Read(t, filepath.Join(repository, page)).Language("sh").Containing("docker ") {
		blocks = append(blocks, b.Code)
	}
	if len(blocks) != count {
		t.Fatalf("%s has %d shell blocks that run docker, but the test runs %d", page, len(blocks), count)
	}
	return blocks
}
