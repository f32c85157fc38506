// Package support implements the debug bundle command, which collects diagnostics and redacts
// secrets.
package support

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/server"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

const (
	maxPart               = 32 << 20 // bytes per response
	maxLog                = 8 << 20  // bytes from the end of a log
	requestTimeout        = 20 * time.Second
	maxConcurrentRequests = 12
	topicsTimeout         = 2 * time.Minute // for describing all topics; the rest is skipped
)

// NewDebug returns the debug command.
func NewDebug(std terminal.Streams, version string) *cobra.Command {
	return flags.Group("debug", "Collect diagnostics", newBundle(std, version))
}

func newBundle(std terminal.Streams, version string) *cobra.Command {
	var (
		config string
		logs   []string
		to     string
	)
	cmd := &cobra.Command{
		Use: "bundle", Short: "Write cluster diagnostics to an archive",
		Long: `Write a .tar.gz file with the cluster's status, policies, topics, ranges and
unfinished transactions, and each broker's metrics, readiness and goroutines.

The bundle contains no records, and likely secrets are redacted. It does contain
the names of topics, transactions, brokers and buckets. The file MISSING lists
anything that could not be collected. With access control, goroutines need the
cluster role admin, and the rest needs view.`,
		Example: `  malachi debug bundle
  journalctl -u malachi > broker.log
  malachi debug bundle --config /etc/malachi/server.yaml --log broker.log`,
		Args: flags.NoArgs,
	}
	cmd.Flags().VarP(flags.Path(&config, ""), "config", "c", "include the settings from this configuration `FILE`")
	cmd.Flags().StringArrayVar(&logs, "log", nil, "include the end of this log `FILE`; may be repeated")
	cmd.Flags().Var(flags.Path(&to, ""), "to", "the `FILE` to write; - is stdout (default: malachi-TIME.tar.gz)")
	cmd.RunE = func(cmd *cobra.Command, _ []string) (err error) {
		if to == "" {
			to = time.Now().UTC().Format("malachi-20060102T150405Z.tar.gz")
		}
		out, err := createOutput(to, std.Out)
		if err != nil {
			return err
		}
		defer func() {
			if err != nil && to != "-" {
				err = errors.Join(err, os.Remove(to))
			}
		}()
		b := newArchive(out, collectSecrets(os.Environ()))
		b.addFile("VERSION", fmt.Appendf(nil, "malachi %s, %s\n", version, b.now.Format(time.RFC3339)))
		if config != "" {
			b.addSettings(config)
		}
		for _, log := range logs {
			b.addLog(log)
		}
		s, err := session.Open(cmd, client.Config{})
		if err != nil {
			return errors.Join(err, b.close())
		}
		defer s.Quit()
		b.addCluster(cmd.Context(), s, config)
		if err := errors.Join(b.close(), cmd.Context().Err()); err != nil {
			return fmt.Errorf("bundle: %w", err)
		}
		if b.clusterError != "" {
			terminal.Say(std.Err, "malachi: the bundle lacks the cluster's state: %s", b.clusterError)
		}
		if to == "-" {
			to = "the bundle to stdout"
		}
		terminal.Say(std.Err, "wrote %s%s. Review it before you share it.", to, b.describeMissing())
		return nil
	}
	return cmd
}

// createOutput creates a new file, or returns stdout for "-".
func createOutput(name string, stdout io.Writer) (io.WriteCloser, error) {
	if name != "-" {
		f, err := os.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
		if err != nil {
			return nil, fmt.Errorf("bundle: %w", err)
		}
		return f, nil
	}
	if terminal.Is(stdout) {
		return nil, exit.Usage("cannot write an archive to a terminal: use malachi debug bundle --to - > bundle.tar.gz")
	}
	return nopCloser{stdout}, nil
}

// nopCloser keeps stdout open.
type nopCloser struct{ io.Writer }

func (nopCloser) Close() error { return nil }

// archive writes a bundle.
type archive struct {
	file         io.Closer
	zip          *gzip.Writer
	tar          *tar.Writer
	now          time.Time
	secrets      secrets
	missing      []string
	clusterError string // why the cluster status is missing, if it is
	err          error
}

func newArchive(to io.WriteCloser, s secrets) *archive {
	z := gzip.NewWriter(to)
	return &archive{file: to, zip: z, tar: tar.NewWriter(z), now: time.Now().UTC(), secrets: s}
}

// addFile redacts text and adds it to the archive.
func (b *archive) addFile(name string, text []byte) {
	if b.err != nil {
		return
	}
	text = b.secrets.redact(text)
	b.err = b.tar.WriteHeader(&tar.Header{Name: "malachi/" + name, Mode: 0o600, Size: int64(len(text)), ModTime: b.now})
	if b.err == nil {
		_, b.err = b.tar.Write(text)
	}
}

// addResult adds a file, or lists it in MISSING if err is set.
func (b *archive) addResult(name string, text []byte, err error) {
	if err != nil {
		b.missing = append(b.missing, fmt.Sprintf("%s: %v", name, err))
		return
	}
	b.addFile(name, text)
}

func (b *archive) describeMissing() string {
	if len(b.missing) == 0 {
		return ""
	}
	return fmt.Sprintf(" (%s missing: see MISSING in it)", terminal.Count(len(b.missing), "part"))
}

func (b *archive) close() error {
	if len(b.missing) > 0 {
		slices.Sort(b.missing)
		var text bytes.Buffer
		for _, m := range b.missing {
			fmt.Fprintln(&text, m)
		}
		b.addFile("MISSING", text.Bytes())
	}
	return errors.Join(b.err, b.tar.Close(), b.zip.Close(), b.file.Close())
}

func (b *archive) addSettings(config string) {
	list, err := server.Settings(config)
	var text bytes.Buffer
	for _, s := range list {
		fmt.Fprintf(&text, "%s: %s    # from %s\n", s.Key, s.Value, s.Origin)
	}
	fmt.Fprintln(&text, "# all others have their defaults")
	b.addResult("settings.yaml", text.Bytes(), err)
}

// addLog adds the end of a log.
func (b *archive) addLog(path string) {
	text, err := readTail(path, maxLog)
	b.addResult("logs/"+filepath.Base(path), text, err)
}

func readTail(path string, maxBytes int64) (_ []byte, err error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	st, err := f.Stat()
	if err != nil {
		return nil, err
	}
	text, err := io.ReadAll(io.NewSectionReader(f, max(0, st.Size()-maxBytes), maxBytes))
	if st.Size() > maxBytes { // a partial line could defeat redaction
		_, text, _ = bytes.Cut(text, []byte("\n"))
	}
	return text, err
}

// addCluster adds the cluster's state. If the API is unreachable, it falls back to the operations
// port in config.
func (b *archive) addCluster(ctx context.Context, s *session.Session, config string) {
	getPage := s.GetOpsPage
	read := func(address, path string) ([]byte, error) {
		ctx, cancel := context.WithTimeout(ctx, requestTimeout)
		defer cancel()
		return getPage(ctx, address, path, maxPart)
	}
	status := addResponse(ctx, b, s, "cluster.json", s.Admin().GetClusterStatus, &v1.GetClusterStatusRequest{})
	if status == nil {
		b.clusterError = b.missing[len(b.missing)-1]
		if cfg, err := server.ReadConfig(config); config != "" && err == nil {
			getPage = s.GetOwnOpsPage
			b.addBrokers(map[string]string{"here": cfg.WithDefaults().Ops}, read)
		}
		return
	}
	addResponse(ctx, b, s, "blocked-ranges.json", s.Admin().ListBlockedRanges, &v1.ListBlockedRangesRequest{})
	addResponse(ctx, b, s, "policies.json", s.Admin().ListPolicies, &v1.ListPoliciesRequest{})
	addResponse(ctx, b, s, "tiering.json", s.Admin().GetTieringStatus, &v1.GetTieringStatusRequest{})
	addResponse(ctx, b, s, "transactions.json", s.Transactions().ListTransactions, &v1.ListTransactionsRequest{})
	b.addTopics(ctx, s)
	addresses := map[string]string{}
	for _, broker := range status.GetBrokers() {
		addresses[broker.GetId()] = broker.GetAddresses()["ops"]
	}
	b.addBrokers(addresses, read)
}

// addBrokers fetches the brokers' operations pages concurrently, so that a hung page does not block
// one that explains it.
func (b *archive) addBrokers(addresses map[string]string, read func(address, path string) ([]byte, error)) {
	var group errgroup.Group
	group.SetLimit(maxConcurrentRequests)
	var mu sync.Mutex
	for name, address := range addresses {
		for _, part := range [][2]string{
			{"metrics.txt", "/metrics"},
			{"readyz.txt", "/readyz"},
			{"goroutines.txt", "/debug/pprof/goroutine?debug=1"},
		} {
			group.Go(func() error {
				text, err := read(address, part[1])
				mu.Lock()
				defer mu.Unlock()
				b.addResult("brokers/"+name+"/"+part[0], text, err)
				return nil
			})
		}
	}
	_ = group.Wait()
}

// addTopics adds all topics with their ranges.
func (b *archive) addTopics(ctx context.Context, s *session.Session) {
	req, began := &v1.ListTopicsRequest{}, time.Now()
	for page := 1; ; page++ {
		got := addResponse(ctx, b, s, fmt.Sprintf("topics-%d.json", page), s.Admin().ListTopics, req)
		for _, t := range got.GetTopics() {
			if time.Since(began) > topicsTimeout {
				b.addResult("ranges/"+t.GetName()+".json and all after it", nil,
					fmt.Errorf("skipped: earlier topics took more than %v", topicsTimeout))
				return
			}
			addResponse(ctx, b, s, "ranges/"+t.GetName()+".json", s.Admin().DescribeTopic,
				&v1.DescribeTopicRequest{Name: t.GetName()})
		}
		if got.GetNextPageToken() == "" {
			return
		}
		req.Page = &v1.PageRequest{PageToken: got.GetNextPageToken()}
	}
}

// addResponse makes an API call and adds its response. It returns the response, or nil on failure.
func addResponse[Req any, Resp proto.Message](
	ctx context.Context, b *archive, s *session.Session, name string, method session.Method[Req, Resp], req Req,
) Resp {
	var none Resp
	got, err := session.CallWithTimeout(ctx, s, requestTimeout, name, method, req)
	if errors.Is(err, client.ErrTopicNotFound) { // deleted since it was listed
		return none
	}
	if err != nil {
		b.addResult(name, nil, err)
		return none
	}
	text, err := protojson.MarshalOptions{Multiline: true}.Marshal(got)
	b.addResult(name, text, err)
	return got
}
