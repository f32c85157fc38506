// Package session is how a command reaches its cluster: which brokers the command line, the environment or a profile names, and calls to them that wait for a
// broker that starts.
//
// Profiles are a file of the user's own, which is replaced whole: a crash leaves the old one or the new one.
package session

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"connectrpc.com/connect/v2"
	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/values"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/services/transport"
)

const (
	// DefaultServer is where a command looks for a broker that nobody has named.
	DefaultServer = values.DefaultServer
	// CallTimeout bounds one administrative call.
	CallTimeout = 15 * time.Second
	// LongCall bounds one that moves data.
	LongCall = 12 * time.Hour
)

// FlagOrEnv is a flag of every command, else its environment variable, else empty.
func FlagOrEnv(cmd *cobra.Command, flag, variable string) (value, source string) {
	if f := cmd.Flags().Lookup(flag); f != nil && f.Changed {
		return f.Value.String(), "--" + flag
	}
	return os.Getenv(variable), variable
}

// target is where a command finds its cluster.
type target struct {
	servers, ca string
	source      string // who says so
}

// resolveTarget asks, in this order: --profile, --server, MALACHI_SERVER, MALACHI_PROFILE, the profile in use. --tls-ca counts with each of them, MALACHI_TLS_CA with
// none that a profile gives.
func resolveTarget(cmd *cobra.Command) (target, error) {
	flag := func(name string) string {
		value, _ := FlagOrEnv(cmd, name, "")
		return value
	}
	server, source := FlagOrEnv(cmd, "server", "MALACHI_SERVER")
	name := flag("profile")
	if name == "" && (source == "--server" || strings.TrimSpace(server) != "") {
		ca, _ := FlagOrEnv(cmd, "tls-ca", CAVariable)
		return target{server, ca, source}, nil
	}
	all, err := readProfiles()
	if err != nil {
		return target{}, err
	}
	if name = cmp.Or(name, os.Getenv("MALACHI_PROFILE"), all.Current); name == "" {
		ca, _ := FlagOrEnv(cmd, "tls-ca", CAVariable)
		return target{strings.TrimPrefix(DefaultServer, "http://"), ca, source}, nil
	}
	p, err := all.find(name)
	if err != nil {
		return target{}, err
	}
	return target{cmp.Or(flag("server"), p.Server), cmp.Or(flag("tls-ca"), p.CA), "profile " + name}, nil
}

// urls are the base URLs of the brokers that a command may talk to.
func (at target) urls() ([]string, error) {
	scheme, list, source := "http", at.servers, at.source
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

// CAVariable is also the server's for its authorities: in a broker's own environment its commands find it without being told.
const CAVariable = "MALACHI_TLS_CA"

// tlsConfig is how https:// servers are called; nil: with the authorities that this machine knows.
func (at target) tlsConfig() (*tls.Config, error) {
	if at.ca == "" {
		return nil, nil
	}
	roots, err := transport.Authorities(at.ca)
	if err != nil {
		return nil, err
	}
	return &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: roots}, nil
}

// ParseServer takes what values.Server reads; source says where it stands.
func ParseServer(source, s, scheme string) (string, error) {
	server, err := values.Server(s, scheme)
	if err != nil {
		return "", exit.Usage("%s %w", source, err)
	}
	return server, nil
}

// Session is a client of the brokers that the command line names.
type Session struct {
	*client.Client
	servers []string
	secure  *tls.Config
	Server  string // all of them, for people
	// Tell is where a wait for a broker is told of; nil: nobody waits.
	Tell io.Writer
}

// open makes the session; cfg.Servers is filled in. Close it.
func Open(cmd *cobra.Command, cfg client.Config) (*Session, error) {
	at, err := resolveTarget(cmd)
	if err != nil {
		return nil, err
	}
	servers, err := at.urls()
	if err != nil {
		return nil, err
	}
	if cfg.TLS, err = at.tlsConfig(); err != nil {
		return nil, err
	}
	s := &Session{servers: servers, secure: cfg.TLS, Server: strings.Join(servers, ", "), Tell: cmd.ErrOrStderr()}
	cfg.Servers, cfg.OnServerChange = sortReachableFirst(cmd.Context(), servers, cfg.TLS), s.reportServerChange
	fixed, _ := FlagOrEnv(cmd, "no-discovery", "")
	cfg.DisableDiscovery = fixed == "true"
	if s.Client, err = client.New(cfg); err != nil {
		return nil, exit.AsUsage(err)
	}
	return s, nil
}

// probeTimeout is how long a command looks for a broker that answers, where it was given several.
const probeTimeout = time.Second

// sortReachableFirst puts a broker first that answers: a call that has begun with one that hangs cannot be taken elsewhere.
func sortReachableFirst(ctx context.Context, servers []string, secure *tls.Config) []string {
	if len(servers) < 2 {
		return servers
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	transport := &http.Transport{TLSClientConfig: secure.Clone(), DisableKeepAlives: true, Proxy: http.ProxyFromEnvironment}
	answers := make(chan string, len(servers))
	for _, server := range servers {
		go func() { // it ends with ctx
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

// GetOpsPage reads a page of a broker's operations port, up to most bytes of it.
func (s *Session) GetOpsPage(ctx context.Context, address, path string, most int64) (_ []byte, err error) {
	scheme, _, _ := strings.Cut(s.servers[0], "://")
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, scheme+"://"+address+path, nil)
	if err != nil {
		return nil, err
	}
	transport := &http.Transport{TLSClientConfig: s.secure.Clone(), DisableKeepAlives: true, Proxy: http.ProxyFromEnvironment}
	res, err := transport.RoundTrip(req)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, res.Body.Close()) }()
	text, err := io.ReadAll(io.LimitReader(res.Body, most))
	if res.StatusCode != http.StatusOK && res.StatusCode != http.StatusServiceUnavailable { // a broker that is not ready says why
		return nil, fmt.Errorf("%s: %s", res.Status, bytes.TrimSpace(text[:min(len(text), 200)]))
	}
	return text, err
}

// reportServerChange tells of a broker that stopped answering, where another one is asked instead.
func (s *Session) reportServerChange(c client.ServerChange) {
	if s.Tell == nil || c.Err != nil && c.Next == "" { // the command's own words say more
		return
	}
	if c.Err == nil {
		terminal.Say(s.Tell, "malachi: the broker at %s answers again", c.Server)
		return
	}
	terminal.Say(s.Tell, "malachi: the broker at %s does not answer, going on with %s (%s)", c.Server, c.Next, summarizeConnectError(c.Err))
}

// summarizeConnectError is the cause of a call that got no answer.
func summarizeConnectError(err error) string {
	op, ok := errors.AsType[*net.OpError](err)
	switch {
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF), errors.Is(err, syscall.ECONNRESET), errors.Is(err, syscall.EPIPE):
		return "the connection broke"
	case ok:
		return op.Err.Error()
	}
	return exit.Message(err)
}

// Method is a method of AdminService, such as malachiv1connect.AdminServiceClient.ListTopics.
type Method[Req, Resp any] func(malachiv1connect.AdminServiceClient, context.Context, *Req) (*Resp, error)

// Call carries out one administrative call on a session of its own.
func Call[Req, Resp any](cmd *cobra.Command, op string, method Method[Req, Resp], req *Req) (*Resp, error) {
	return CallFor(cmd, CallTimeout, op, method, req)
}

// CallFor is Call for one that may take longer.
func CallFor[Req, Resp any](cmd *cobra.Command, most time.Duration, op string, method Method[Req, Resp], req *Req) (*Resp, error) {
	s, err := Open(cmd, client.Config{})
	if err != nil {
		return nil, err
	}
	defer s.Quit()
	return AskFor(cmd.Context(), s, most, op, method, req)
}

// Ask carries out one administrative call.
func Ask[Req, Resp any](ctx context.Context, s *Session, op string, method Method[Req, Resp], req *Req) (*Resp, error) {
	return AskFor(ctx, s, CallTimeout, op, method, req)
}

// GroupMethod is a method of GroupService.
type GroupMethod[Req, Resp any] func(malachiv1connect.GroupServiceClient, context.Context, *Req) (*Resp, error)

// CallGroups carries out one call about consumer groups on a session of its own.
func CallGroups[Req, Resp any](cmd *cobra.Command, op string, method GroupMethod[Req, Resp], req *Req) (resp *Resp, err error) {
	s, err := Open(cmd, client.Config{})
	if err != nil {
		return nil, err
	}
	defer s.Quit()
	err = s.callWithRetry(cmd.Context(), CallTimeout, op, func(ctx context.Context) (err error) {
		resp, err = method(s.Groups(), ctx, req)
		return err
	})
	return resp, err
}

// AskFor is Ask for a call that may take longer.
func AskFor[Req, Resp any](ctx context.Context, s *Session, most time.Duration, op string, method Method[Req, Resp], req *Req) (resp *Resp, err error) {
	err = s.callWithRetry(ctx, most, op, func(ctx context.Context) (err error) {
		resp, err = method(s.Admin(), ctx, req)
		return err
	})
	return resp, err
}

// callWithRetry carries out a call on one broker after the other. One that starts is waited for: it has done nothing.
func (s *Session) callWithRetry(ctx context.Context, most time.Duration, op string, call func(context.Context) error) error {
	began, told := time.Now(), false
	var before error
	for tries := 1; ; tries++ {
		bounded, cancel := context.WithTimeout(ctx, most)
		err := exit.Failed(ctx, s.Server, op, call(bounded))
		cancel()
		if isSafeToRetry(err) && isBrokerError(before) && !isBrokerError(err) {
			err = before // what a broker says tells more than the silence of others
		}
		if before = err; tries < len(s.servers) && isSafeToRetry(err) {
			continue // with the next broker
		}
		if waited := time.Since(began); waited >= min(s.startupWait(err), most) {
			return err
		} else if waited > time.Second && !told {
			told = true
			terminal.Say(s.Tell, "waiting for the broker at %s: %s", s.Server, exit.Message(err))
		}
		_ = pause.For(ctx, startupPollInterval) // the next call tells of an interruption
	}
}

// isBrokerError reports whether a broker gave the error.
func isBrokerError(err error) bool {
	e, ok := errors.AsType[*client.Error](err)
	return ok && e.Reason != v1.Reason_REASON_UNSPECIFIED
}

// isSafeToRetry reports whether a call has certainly done nothing, and another broker may serve it.
func isSafeToRetry(err error) bool {
	e, ok := errors.AsType[*client.Error](err)
	return ok && !e.OutcomeUnknown && e.Code == connect.CodeUnavailable
}

const (
	// startWait is how long commands wait for a broker that says that it starts.
	startWait = 30 * time.Second
	// dialWait is how long they wait for one of this machine that does not even listen: the line before may have started it.
	dialWait = time.Second
	// startupPollInterval is between two questions.
	startupPollInterval = 50 * time.Millisecond
)

// startupWait is how long a call that failed so is worth repeating, because the broker starts.
func (s *Session) startupWait(err error) time.Duration {
	e, ok := errors.AsType[*client.Error](err)
	if !ok || s.Tell == nil {
		return 0
	}
	if e.Metadata[rpc.Starting] != "" {
		return startWait
	}
	local := func(server string) bool {
		u, err := url.Parse(server)
		return err == nil && transport.IsLoopback(u.Hostname())
	}
	if errors.Is(e, syscall.ECONNREFUSED) && slices.ContainsFunc(s.servers, local) {
		return dialWait
	}
	return 0
}

// Quit closes a session that has nothing under way.
func (s *Session) Quit() {
	_ = s.Close(context.Background()) // it returns the error of its context, which has none
}

// Check finds out at once whether the broker answers and has the topic: the client itself would go on trying for minutes. What only
// the call itself can tell is left to it.
func (s *Session) Check(ctx context.Context, topic string, patience time.Duration) error {
	_, err := AskFor(ctx, s, min(patience, CallTimeout), "find topic", malachiv1connect.AdminServiceClient.DescribeTopic, &v1.DescribeTopicRequest{Name: topic})
	if exit.Code(err) == exit.Denied {
		return nil
	}
	return err
}

// CompleteTopic offers the names of topics to the shell. Without a broker there are none.
func CompleteTopic(cmd *cobra.Command, args []string, word string) ([]cobra.Completion, cobra.ShellCompDirective) {
	var names []cobra.Completion
	if len(args) > 0 {
		return nil, cobra.ShellCompDirectiveNoFileComp
	}
	s, err := Open(cmd, client.Config{})
	if err != nil {
		return nil, cobra.ShellCompDirectiveError
	}
	defer s.Quit()
	s.Tell = nil // a shell must not hang
	resp, err := Ask(cmd.Context(), s, "list topics", malachiv1connect.AdminServiceClient.ListTopics, &v1.ListTopicsRequest{Prefix: word})
	if err != nil {
		return nil, cobra.ShellCompDirectiveError
	}
	for _, t := range resp.GetTopics() {
		names = append(names, t.GetName())
	}
	return names, cobra.ShellCompDirectiveNoFileComp
}
