// Package session connects a command to the cluster selected by flags, the environment or a
// profile. Its calls fail over between brokers, and wait for a broker that is starting.
//
// A command gets its session from With or RunE, which also close it. It then uses Call for one call
// and Pages for a list. A command that makes just one call of AdminService can use CallAdmin.
//
// The profiles file is replaced atomically.
package session

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/values"
	"github.com/malachilog/malachi/services/host/keyfile"
)

const (
	// DefaultServer is used if no broker is configured.
	DefaultServer = values.DefaultServer
	// CallTimeout bounds one administrative call.
	CallTimeout = 15 * time.Second
	// LongCall is the timeout of calls that move data.
	LongCall = 12 * time.Hour
)

// FlagOrEnv returns the value of a flag if it was set, or else of the environment variable, and the
// name of the source.
func FlagOrEnv(cmd *cobra.Command, flag, variable string) (value, source string) {
	if f := cmd.Flags().Lookup(flag); f != nil && f.Changed {
		return f.Value.String(), "--" + flag
	}
	return os.Getenv(variable), variable
}

// target holds the connection settings of a command.
type target struct {
	servers, ca string
	source      string // the flag, variable or profile, for error messages
	key         keySource
	plaintext   bool // the credential may be sent without TLS
	isOther     bool // it is a second cluster, to which --cluster-id does not apply
}

// resolveTarget uses the first of --profile, --server, MALACHI_SERVER, MALACHI_PROFILE and the
// current profile. --tls-ca always applies; MALACHI_TLS_CA does not apply to profiles.
func resolveTarget(cmd *cobra.Command) (at target, err error) {
	flag := func(name string) string {
		value, _ := FlagOrEnv(cmd, name, "")
		return value
	}
	at.servers, at.source = FlagOrEnv(cmd, "server", "MALACHI_SERVER")
	at.ca, _ = FlagOrEnv(cmd, "tls-ca", CAVariable)
	if name := flag("profile"); name != "" || (at.source != "--server" && strings.TrimSpace(at.servers) == "") {
		all, err := readProfiles()
		if err != nil {
			return target{}, err
		}
		at.servers = strings.TrimPrefix(DefaultServer, "http://")
		if name = cmp.Or(name, os.Getenv("MALACHI_PROFILE"), all.Current); name != "" {
			if at, err = all.findTarget(name); err != nil {
				return target{}, err
			}
			at.servers, at.ca = cmp.Or(flag("server"), at.servers), cmp.Or(flag("tls-ca"), at.ca)
		}
	} else {
		at = at.withCurrentProfile()
	}
	if at.key, err = resolveKey(cmd, at.key.file, flag("profile") == ""); err != nil {
		return target{}, err
	}
	allowed, err := allowsPlaintext(cmd)
	at.plaintext = at.plaintext || allowed
	return at, err
}

// withCurrentProfile adds the key, the CA and the other settings of the current profile if it lists
// all of the target's addresses. Whole URLs are compared, so that its key reaches no other port,
// and never loses TLS.
func (at target) withCurrentProfile() target {
	all, err := readProfiles()
	if err != nil { // a command that names its brokers needs no profile
		return at
	}
	profile, err := all.findTarget(cmp.Or(os.Getenv("MALACHI_PROFILE"), all.Current))
	if err != nil {
		return at
	}
	combined := profile
	combined.servers, combined.source, combined.ca = at.servers, at.source, cmp.Or(at.ca, profile.ca)
	own, _ := profile.urls() // an invalid profile lists nothing
	named, err := combined.urls()
	if err != nil || slices.ContainsFunc(named, func(url string) bool { return !slices.Contains(own, url) }) {
		return at
	}
	return combined
}

// urls returns the distinct base URLs of the brokers.
func (at target) urls() ([]string, error) {
	scheme := "http"
	list := at.servers
	source := at.source
	if at.ca != "" {
		scheme = "https"
	}
	var servers []string
	for _, word := range values.Words(list) {
		server, err := ParseServer(source, word, scheme)
		if err != nil {
			return nil, err
		}
		if !slices.Contains(servers, server) {
			servers = append(servers, server)
		}
	}
	return servers, nil
}

// CAVariable names the CA file. The broker reads the same variable, so commands in its environment
// need no flag.
const CAVariable = "MALACHI_TLS_CA"

// tlsConfig returns the client TLS configuration, or nil to use the system's CAs.
func (at target) tlsConfig() (*tls.Config, error) {
	if at.ca == "" {
		return nil, nil
	}
	roots, err := keyfile.LoadCAs(at.ca)
	if err != nil {
		return nil, err
	}
	return &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: roots}, nil
}

// ParseServer wraps values.Server, and names source in the usage error.
func ParseServer(source, s, scheme string) (string, error) {
	server, err := values.Server(s, scheme)
	if err != nil {
		return "", exit.Usage("%s %w", source, err)
	}
	return server, nil
}

// configure sets the connection settings of cfg.
func (at target) configure(cmd *cobra.Command, cfg client.Config) (_ client.Config, err error) {
	if cfg.Servers, err = at.urls(); err != nil {
		return cfg, err
	}
	if cfg.TLS, err = at.tlsConfig(); err != nil {
		return cfg, err
	}
	cfg.ReloadCAs = nil
	if at.ca != "" {
		cfg.ReloadCAs = func() (*x509.CertPool, error) { return keyfile.LoadCAs(at.ca) }
	}
	cfg.HTTPClient = findHTTPClient(cmd)
	cfg.Zone, _ = FlagOrEnv(cmd, "zone", "MALACHI_ZONE")
	fixed, _ := FlagOrEnv(cmd, "no-discovery", "")
	cfg.DisableDiscovery, cfg.AllowPlaintext = fixed == "true", at.plaintext
	if err := at.key.configure(&cfg); err != nil {
		return cfg, err
	}
	if id, source := FlagOrEnv(cmd, "cluster-id", "MALACHI_CLUSTER_ID"); id != "" && !at.isOther {
		if cfg.Cluster != "" && cfg.Cluster != id {
			return cfg, exit.Usage(
				"%s is %s, but the sign-in is for cluster %s: run malachi logout",
				source,
				id,
				cfg.Cluster,
			)
		}
		cfg.Cluster = id
	}
	return cfg, validateConfig(cfg)
}

// validateConfig is Config.Validate with messages for the command line.
func validateConfig(cfg client.Config) error {
	err := cfg.Validate()
	switch {
	case errors.Is(err, client.ErrPlaintext):
		return exit.Usage("your credential would be sent unencrypted to %s: use https, or pass --allow-plaintext",
			strings.Join(cfg.Servers, ", "))
	case err != nil:
		return exit.AsUsage(err)
	}
	return nil
}

// Session is a client of the brokers that the command line names.
type Session struct {
	*client.Client
	cfg    client.Config
	Server string // all servers, for messages
	HasKey bool   // a flag, variable or profile names a key
	// Tell receives messages about waits and failovers. If it is nil, calls do not wait for a
	// starting broker.
	Tell io.Writer

	allowsAnyLevel bool
}

// With opens a session with the client's default settings, calls run, and closes the session. Check
// a command's arguments before With, so that a mistake is reported without connecting.
func With(cmd *cobra.Command, run func(s *Session) error) error {
	s, err := Open(cmd, client.Config{})
	if err != nil {
		return err
	}
	defer s.Quit()
	return run(s)
}

// RunE returns a value for cobra.Command.RunE that calls run inside With.
func RunE(run func(ctx context.Context, s *Session, args []string) error) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		return With(cmd, func(s *Session) error { return run(cmd.Context(), s, args) })
	}
}

// Open creates a session, and sets the connection settings and the credential of cfg from the
// command line. The caller must call Quit. Most commands use With instead.
func Open(cmd *cobra.Command, cfg client.Config) (*Session, error) {
	at, err := resolveTarget(cmd)
	if err != nil {
		return nil, err
	}
	return at.open(cmd, cfg)
}

// OpenAnonymous is Open without a credential.
func OpenAnonymous(cmd *cobra.Command) (*Session, error) {
	at, err := resolveTarget(cmd)
	if err != nil {
		return nil, err
	}
	at.key.anonymous = true
	return at.open(cmd, client.Config{})
}

// Destination names the second cluster of a command. Empty fields mean the first one.
type Destination struct{ Server, Profile, KeyFile string }

// OpenDestination is Open for a second cluster, which never gets the key of the first.
func OpenDestination(cmd *cobra.Command, to Destination, cfg client.Config) (*Session, error) {
	at, err := resolveTarget(cmd)
	if err != nil {
		return nil, err
	}
	switch {
	case to.Profile != "" && to.Server != "":
		return nil, exit.Usage("--to-profile and --to-server are mutually exclusive")
	case to.Server != "":
		at.servers, at.source, at.key = to.Server, "--to-server", keySource{}
		if named, _ := FlagOrEnv(cmd, "profile", ""); named == "" { // ignore the current profile
			at.ca, _ = FlagOrEnv(cmd, "tls-ca", CAVariable)
		}
		at.plaintext, err = allowsPlaintext(cmd)
	case to.Profile != "":
		var all profiles
		if all, err = readProfiles(); err == nil {
			at, err = all.findTarget(to.Profile)
		}
		allowed, _ := allowsPlaintext(cmd) // resolveTarget has checked it
		at.plaintext = at.plaintext || allowed
	}
	if err != nil {
		return nil, err
	}
	if to.KeyFile != "" {
		at.key = keySource{file: to.KeyFile}
	}
	at.isOther = to.Server != "" || to.Profile != ""
	return at.open(cmd, cfg)
}

func (at target) open(cmd *cobra.Command, cfg client.Config) (*Session, error) {
	cfg, err := at.configure(cmd, cfg)
	if err != nil {
		return nil, err
	}
	s := &Session{
		Server: strings.Join(cfg.Servers, ", "),
		HasKey: at.key.file+at.key.key != "",
		Tell:   cmd.ErrOrStderr(),

		allowsAnyLevel: allowsAnyLevel(cmd),
	}
	cfg.Servers = sortReachableFirst(cmd.Context(), cfg)
	return s.connect(cfg)
}

func (s *Session) connect(cfg client.Config) (_ *Session, err error) {
	cfg.OnServerChange = s.reportServerChange
	cfg.Logger = slog.New(retryReporter{slog.DiscardHandler, s})
	s.cfg = cfg
	cfg.FailWholeBatch = true // a command is one caller, and stops at its first failure
	if s.Client, err = client.New(cfg); err != nil {
		return nil, exit.AsUsage(err)
	}
	return s, nil
}

// WithToken opens another session to the same servers. It sends a credential to only one cluster.
func (s *Session) WithToken(token, cluster string) (*Session, error) {
	cfg := s.cfg
	cfg.Credential, cfg.Cluster = client.StaticCredential(token), cluster
	return (&Session{Server: s.Server, Tell: s.Tell, allowsAnyLevel: s.allowsAnyLevel}).connect(cfg)
}

// CheckEncrypted returns an error if the session's servers must not get a credential.
func (s *Session) CheckEncrypted() error {
	cfg := s.cfg
	cfg.Credential = client.StaticCredential("")
	return validateConfig(cfg)
}

// Servers returns the base URLs from the command line.
func (s *Session) Servers() []string { return slices.Clone(s.cfg.Servers) }

// Config returns the session's settings, for a command that makes its own connections.
func (s *Session) Config() client.Config { return s.cfg }

// probeTimeout bounds the search for a reachable broker.
const probeTimeout = time.Second

// sortReachableFirst moves the first broker that responds to the front, because a call to a hung
// broker cannot safely be retried elsewhere.
func sortReachableFirst(ctx context.Context, cfg client.Config) []string {
	servers := cfg.Servers
	if len(servers) < 2 {
		return servers
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	transport := chooseTransport(cfg)
	answers := make(chan string, len(servers))
	for _, server := range servers {
		go func() { // exits with ctx
			req, err := http.NewRequestWithContext(ctx, http.MethodGet, server, nil)
			if err == nil {
				var res *http.Response
				if res, err = transport.RoundTrip(req); err == nil {
					err = res.Body.Close()
				}
			}
			if err != nil {
				server = ""
			}
			answers <- server
		}()
	}
	for range servers {
		if first := <-answers; first != "" {
			rest := slices.DeleteFunc(slices.Clone(servers), func(s string) bool { return s == first })
			return append([]string{first}, rest...)
		}
	}
	return servers
}

// reportServerChange prints a failover or the return of a broker.
func (s *Session) reportServerChange(c client.ServerChange) {
	if s.Tell == nil || (c.Err != nil && c.Next == "") { // without a failover, the command reports the error
		return
	}
	if c.Err == nil {
		terminal.Say(s.Tell, "malachi: the broker at %s is reachable again", c.Server)
		return
	}
	terminal.Say(s.Tell, "malachi: the broker at %s is not responding, continuing with %s (%s)",
		c.Server, c.Next, summarizeConnectError(c.Err))
}

// summarizeConnectError returns a short cause for a call without a response.
func summarizeConnectError(err error) string {
	op, ok := errors.AsType[*net.OpError](err)
	switch {
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF), errors.Is(err, syscall.ECONNRESET),
		errors.Is(err, syscall.EPIPE):
		return "connection lost"
	case ok:
		return op.Err.Error()
	}
	return exit.Message(err)
}

// Quit closes a session with no records in flight.
func (s *Session) Quit() {
	_ = s.Close(context.Background()) // Close only returns the context's error
}

// Check fails fast if no broker responds or the topic does not exist; the client would retry for
// minutes. It leaves permission errors to the actual call.
func (s *Session) Check(ctx context.Context, topic string, timeout time.Duration) error {
	_, err := CallWithTimeout(ctx, s, min(timeout, CallTimeout), "find topic",
		s.Admin().DescribeTopic, &v1.DescribeTopicRequest{Name: topic})
	if exit.Code(err) == exit.Denied && !errors.Is(err, client.ErrUnauthenticated) {
		return nil
	}
	return err
}

// CompleteTopic provides shell completion of topic names.
func CompleteTopic(cmd *cobra.Command, args []string, word string) ([]cobra.Completion, cobra.ShellCompDirective) {
	var names []cobra.Completion
	if len(args) > 0 {
		return nil, cobra.ShellCompDirectiveNoFileComp
	}
	err := With(cmd, func(s *Session) error {
		s.Tell = nil // completion must not wait for a starting broker
		resp, err := Call(cmd.Context(), s, "list topics", s.Admin().ListTopics, &v1.ListTopicsRequest{Prefix: word})
		for _, t := range resp.GetTopics() {
			names = append(names, t.GetName())
		}
		return err
	})
	if err != nil {
		return nil, cobra.ShellCompDirectiveError
	}
	return names, cobra.ShellCompDirectiveNoFileComp
}
