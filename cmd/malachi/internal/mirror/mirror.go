// Package mirror implements `malachi mirror`, which copies Kafka topics with their offsets. It
// keeps no local state. Package copier makes the decisions, and package source reads Kafka.
//
//   - run.go starts the loops of a copier. They share the state in runner.go under one mutex, and
//     end with the command's context.
//   - follow.go, layout.go and overrides.go follow topics, partitions and settings, and plan.go
//     previews that.
//   - fetch.go, queue.go and append.go move the records, and last.go finds where to compare them.
//   - groups.go and starts.go copy group offsets and log starts, and stale.go finds the groups that
//     the source has deleted or hides.
//   - report.go and metrics.go report the progress.
//   - promote.go promotes mirrors, ready.go waits until it may, and handover.go copies the last
//     group offsets and log starts.
//   - status.go and compare.go show and compare mirrors, and drift.go compares their settings.
//   - promoted.go finds the records that a source has beyond the copy of a promoted topic.
//   - retry.go repeats the reads of a promotion or a comparison after a change of leaders.
package mirror

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/files"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/values"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/services/kafka/source"
	"github.com/malachilog/malachi/storage"
)

const (
	// maxFileBytes bounds a properties file, and each file that it names.
	maxFileBytes = 4 << 20
	retryPause   = time.Second
	// concurrency limits the calls that one loop makes to the brokers at a time.
	concurrency = 16
)

// New returns the mirror command, which reaches sources through network.
func New(std terminal.Streams, network machine.Network) *cobra.Command {
	return flags.Group("mirror", "Copy Kafka topics with their offsets",
		newRun(std, network), newStatus(std, network), newPromote(std, network))
}

// patterns are names in which * matches any text.
type patterns []pattern

type pattern struct {
	text       string
	expression *regexp.Regexp
}

func parsePatterns(list string) (all patterns) {
	for word := range strings.SplitSeq(strings.ToValidUTF8(list, "\ufffd"), ",") {
		word = strings.TrimSpace(word)
		if word != "" {
			// Valid UTF-8 always compiles once it is quoted.
			expression := strings.ReplaceAll(regexp.QuoteMeta(word), `\*`, ".*")
			all = append(all, pattern{word, regexp.MustCompile("(?s)^" + expression + "$")})
		}
	}
	return all
}

func (p patterns) matches(name string) bool {
	return slices.ContainsFunc(p, func(one pattern) bool { return one.expression.MatchString(name) })
}

// listLiterals returns the patterns that match only one name.
func (p patterns) listLiterals() (names []string) {
	for _, one := range p {
		if !strings.Contains(one.text, "*") {
			names = append(names, one.text)
		}
	}
	return names
}

// tellUnmatched names each pattern of --topics that selects no topic.
func (c *clusters) tellUnmatched(cluster *source.Cluster, selected patterns) {
	for _, one := range selected {
		if len(selectTopics(cluster, patterns{one})) > 0 {
			continue
		}
		text := "no topic that the source shows to this user matches yet"
		if strings.Contains(one.text, ".*") || strings.ContainsAny(one.text, `^$+?|()[]\`) {
			text += ": patterns are not regular expressions, and only * is special, as in 'orders*'"
		}
		c.log.tell("--topics "+one.text, text)
	}
}

// sourceFlags are the flags that all subcommands have.
type sourceFlags struct{ from, groups string }

func (f *sourceFlags) add(cmd *cobra.Command) {
	cmd.Flags().Var(flags.Path(&f.from, ""), "from", "`FILE` with a Kafka client's properties for the source")
	cmd.Flags().StringVar(&f.groups, "groups", "*", "comma-separated `PATTERNS` of consumer groups, or '' for none")
}

func readFile(path string) ([]byte, error) {
	path, err := files.Home(path)
	if err != nil {
		return nil, err
	}
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	data, err := io.ReadAll(io.LimitReader(f, maxFileBytes+1))
	if len(data) > maxFileBytes {
		err = fmt.Errorf("it is larger than %s", values.SizeText(maxFileBytes))
	}
	return data, errors.Join(err, f.Close())
}

// clusters holds the connections of a command.
type clusters struct {
	here *session.Session
	// source, settings and converters are nil without --from.
	source     *source.Client
	settings   *source.Settings
	converters *source.Converters
	groups     patterns
	log        *notices
	// described is the last result of describeSource.
	described atomic.Pointer[source.Cluster]
	// mayRetry allows retrySource to repeat reads.
	mayRetry atomic.Bool
	// listsNoGroup means that the source listed no group at all in the last readCommits.
	listsNoGroup atomic.Bool
}

// open does no network I/O with the source. The caller must close the result.
func (f sourceFlags) open(cmd *cobra.Command, network machine.Network) (_ *clusters, err error) {
	c := &clusters{groups: parsePatterns(f.groups), log: &notices{w: cmd.ErrOrStderr(), last: map[string]string{}}}
	if f.from != "" {
		data, err := readFile(f.from)
		if err != nil {
			return nil, exit.Usage("--from: %w", err)
		}
		c.settings, err = source.ParseSettings(data, readFile)
		if err != nil {
			return nil, exit.Usage("%s: %w", f.from, err)
		}
	}
	c.here, err = session.Open(cmd, client.Config{})
	if err != nil || c.settings == nil {
		return c, err
	}
	c.converters = source.NewConverters()
	c.source, err = source.New(c.settings, network.Dial)
	if err != nil {
		c.here.Quit()
		return nil, exit.Usage("%s: %w", f.from, err)
	}
	return c, nil
}

func (c *clusters) close() {
	if c.source != nil {
		c.source.Close()
	}
	c.here.Quit()
}

// describeSource waits for an unreachable source, for at most patience unless that is 0.
func (c *clusters) describeSource(
	ctx context.Context, names []string, patience time.Duration,
) (*source.Cluster, error) {
	began := time.Now()
	for {
		found, err := c.source.Describe(ctx, names)
		switch {
		case ctx.Err() != nil:
			return nil, fmt.Errorf("read the source: %w", exit.ErrInterrupted)
		case errors.Is(err, source.ErrHandshake), errors.Is(err, source.ErrDenied):
			return nil, fmt.Errorf("%w: %w", err, exit.ErrDenied)
		case err == nil:
			c.described.Store(found)
			return found, nil
		case errors.Is(err, source.ErrTooOld), patience > 0 && time.Since(began) >= patience:
			return nil, err
		}
		c.log.warn(ctx, "waiting for the source at "+strings.Join(c.settings.Servers, ", "), err)
		_ = pause.For(ctx, retryPause) // the next round reports a cancellation
	}
}

// listMirrors returns all mirrors, or the one with a name.
func (c *clusters) listMirrors(ctx context.Context, topic string) (all []*v1.Mirror, _ error) {
	req := &v1.ListMirrorsRequest{Topic: topic, Page: &v1.PageRequest{}}
	for page, err := range session.Pages(ctx, c.here, "list mirrors", c.here.Mirrors().ListMirrors, req) {
		if err != nil {
			return nil, err
		}
		all = append(all, page.GetMirrors()...)
	}
	return all, nil
}

// findMirrors returns the named mirrors, or all if there is no name.
func (c *clusters) findMirrors(ctx context.Context, names []string) (all []*v1.Mirror, _ error) {
	if len(names) == 0 {
		return c.listMirrors(ctx, "")
	}
	for _, name := range slices.Compact(slices.Sorted(slices.Values(names))) {
		if name == "" {
			return nil, exit.Usage("a topic name is empty")
		}
		found, err := c.listMirrors(ctx, name)
		if err != nil {
			return nil, err
		}
		if len(found) == 0 {
			return nil, fmt.Errorf("topic %s is not a mirror: see malachi mirror status: %w", name, exit.ErrNothingHere)
		}
		all = append(all, found...)
	}
	return all, nil
}

func listNames(mirrors []*v1.Mirror) (names []string) {
	for _, m := range mirrors {
		names = append(names, m.GetTopic())
	}
	return names
}

func isPromoted(m *v1.Mirror) bool { return m.GetOrigin().GetState() == v1.TopicMirror_PROMOTED }

func findReason(err error) v1.Reason {
	if e, ok := errors.AsType[*client.Error](err); ok {
		return e.Reason
	}
	return v1.Reason_REASON_UNSPECIFIED
}

// isTemporary reports whether a call to the brokers may succeed if it is repeated.
func isTemporary(err error) bool { return exit.Code(err) == exit.Unavailable }

func now() storage.Time { return storage.Time(time.Now().UnixNano()) }

// notices prints messages without repeating them. It is safe for concurrent use.
type notices struct {
	w    io.Writer
	mu   sync.Mutex
	last map[string]string // by subject
}

// swap reports whether the state of a subject has changed.
func (n *notices) swap(subject, state string) bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	previous := n.last[subject]
	n.last[subject] = state
	return previous != state
}

// tell prints a text unless it is the subject's last.
func (n *notices) tell(subject, text string) {
	if n.swap(subject, text) {
		terminal.Say(n.w, "malachi: %s: %s", subject, text)
	}
}

// tellEach prints those texts about a subject that it has not printed before.
func (n *notices) tellEach(subject string, texts []string) {
	for _, text := range texts {
		if n.swap(subject+": "+text, "told") {
			terminal.Say(n.w, "malachi: %s: %s", subject, text)
		}
	}
}

// warn prints an error of an operation that is repeated, at most once a minute.
func (n *notices) warn(ctx context.Context, subject string, err error) {
	if err == nil || ctx.Err() != nil {
		return
	}
	minute := time.Now().Truncate(time.Minute).String()
	isFirst := n.swap("warn "+subject, minute)
	if isFirst {
		terminal.Say(n.w, "malachi: %s: %s", subject, exit.Message(err))
	}
}
