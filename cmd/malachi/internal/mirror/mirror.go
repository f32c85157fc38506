// Package mirror implements `malachi mirror`, which copies Kafka topics with their offsets. It
// keeps no local state. Package copier makes the decisions, and package source reads Kafka.
//
//   - run.go starts the loops of a copier. They share the state in runner.go under one mutex, and
//     end with the command's context.
//   - follow.go, layout.go and overrides.go follow topics, partitions and settings. patterns.go
//     selects the topics, and keeping.go decides which changes of settings keep more.
//   - fetch.go, queue.go and append.go move the records, and last.go finds where to compare them.
//   - groups.go, checkpoint.go, starts.go and schemas.go copy group offsets, checkpoints, log
//     starts and schemas, and stale.go finds the groups that the source has deleted or hides.
//   - report.go and metrics.go report the progress.
//   - assess.go finds what keeps the source from being turned off, with drift.go for settings,
//     consumers.go for groups, and promoted.go for late records. findings.go says what follows.
//   - plan.go and status.go show an assessment, and compare.go compares records.
//   - promote.go promotes mirrors, ready.go waits until it may, and handover.go copies the last
//     group offsets and log starts. failover.go promotes without the source.
//   - move.go and late.go let groups and records follow after a promotion.
//   - gaps.go resumes stopped partitions, and recopy.go reuses the offsets of deleted topics.
//   - retry.go repeats the reads of a promotion or a comparison after a change of leaders.
package mirror

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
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
	"github.com/malachilog/malachi/cmd/malachi/internal/subjects"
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
		newRun(std, network), newStatus(std, network), newPromote(std, network),
		newMoveGroup(std, network), newAppendLate(std, network), newAcceptGap(std), newRecopy(std, network))
}

// sourceFlags are the flags that all subcommands have.
type sourceFlags struct {
	from, topics, groups string
	registry             *subjects.Source // nil without addAssessed
}

func (f *sourceFlags) add(cmd *cobra.Command) {
	cmd.Flags().Var(flags.Path(&f.from, ""), "from", "`FILE` with a Kafka client's properties for the source")
	cmd.Flags().StringVar(&f.topics, "topics", "", "comma-separated `PATTERNS` of topics, such as 'shop*,!*-test'")
}

// addAssessed is add for the commands that share the assessment.
func (f *sourceFlags) addAssessed(cmd *cobra.Command) {
	f.add(cmd)
	cmd.Flags().StringVar(&f.groups, "groups", "*", "comma-separated `PATTERNS` of consumer groups, or '' for none")
	f.registry = subjects.AddSourceFlags(cmd, "registry", "`URL` of the source's schema registry")
}

// parseTopics returns the topics that the arguments or --topics select, or else all.
func (f sourceFlags) parseTopics(cmd *cobra.Command, names []string) (flags.Patterns, error) {
	if !cmd.Flags().Changed("topics") {
		return flags.ParsePatterns(cmp.Or(strings.Join(names, ","), "*")), nil
	}
	selected := flags.ParsePatterns(f.topics)
	if len(names) > 0 || len(selected) == 0 {
		return nil, exit.Usage("either name the topics, or pass patterns in --topics, such as --topics 'orders*'")
	}
	return selected, nil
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
	schemas    *subjects.Follower // nil without --registry
	// selected are the topics, and groups the consumer groups, that the command is about.
	selected, groups flags.Patterns
	// hasTopicsFlag means that the user expects a mirror of every selected topic.
	hasTopicsFlag bool
	log           *notices
	// described is the last result of describeSource.
	described atomic.Pointer[source.Cluster]
	// mayRetry allows retrySource to repeat reads.
	mayRetry atomic.Bool
	// listedGroups is the source's list in the last readCommits, or nil if that has failed.
	listedGroups atomic.Pointer[source.Groups]
}

// open does no network I/O with the source. The caller must close the result.
func (f sourceFlags) open(cmd *cobra.Command, network machine.Network, names ...string) (_ *clusters, err error) {
	c := &clusters{
		groups: flags.ParsePatterns(f.groups),
		log:    &notices{w: cmd.ErrOrStderr(), last: map[string]string{}},
	}
	c.hasTopicsFlag = f.topics != ""
	c.selected, err = f.parseTopics(cmd, names)
	if err != nil {
		return nil, err
	}
	if f.from == "" && (cmd.Flags().Changed("groups") || cmd.Flags().Changed("registry")) {
		return nil, exit.Usage("--groups and --registry read the source, so they need --from FILE")
	}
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
	if f.registry != nil {
		c.schemas, err = f.registry.Follow(cmd, c.here.Registry())
	}
	if err != nil {
		c.close()
		return nil, err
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

// findMirrors returns the named mirrors, or all selected ones if there is no name.
func (c *clusters) findMirrors(ctx context.Context, names []string) (all []*v1.Mirror, _ error) {
	if len(names) == 0 {
		listed, err := c.listMirrors(ctx, "")
		return slices.DeleteFunc(listed, func(m *v1.Mirror) bool { return !c.selected.Matches(m.GetTopic()) }), err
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
		n.tellOnce(subject + ": " + text)
	}
}

func (n *notices) tellOnce(text string) {
	if n.swap(text, "told") {
		terminal.Say(n.w, "malachi: %s", text)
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
