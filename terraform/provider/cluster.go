package provider

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"connectrpc.com/connect/v2"
	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/values"
	"github.com/malachilog/malachi/services/transport"
	"github.com/malachilog/malachi/storage"
)

const (
	// callTimeout bounds one call.
	callTimeout = 15 * time.Second
	// longCall bounds one that moves ranges.
	longCall = 12 * time.Hour
	// retryTimeout is how long a call is repeated that a broker has answered, and not carried out: it starts, or the cluster elects a leader.
	retryTimeout = 30 * time.Second
	// planTimeout is how long a plan waits for what it can do without.
	planTimeout = 5 * time.Second
)

// cluster is the one that the provider's configuration names. It may be used by several goroutines.
type cluster struct {
	*client.Client
	servers string // for people

	mu            sync.Mutex
	offlineReason string // why a plan asks no broker; empty: it does
	warnedOffline bool   // what that leaves out
	// changes are those that are planned for policies, by name: a topic may come under one in the same apply.
	changes map[string]*v1.PreviewPolicyRequest
	// level is that of the cluster, once it was asked for. It only rises.
	level storage.Level
	// managed are the names that the state has. One of them that is to be created is replaced.
	managed map[string]bool
}

// markManaged notes that the state has something, by its kind and name.
func (c *cluster) markManaged(parts ...string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.managed == nil {
		c.managed = map[string]bool{}
	}
	c.managed[strings.Join(parts, "/")] = true
}

func (c *cluster) isManaged(parts ...string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.managed[strings.Join(parts, "/")]
}

// plannedChange is what becomes of a policy, as far as its resource is planned already: it is if the topic refers to it.
func (c *cluster) plannedChange(policy string) *v1.PreviewPolicyRequest {
	c.mu.Lock()
	defer c.mu.Unlock()
	if r := c.changes[policy]; r != nil {
		return proto.CloneOf(r)
	}
	return &v1.PreviewPolicyRequest{Name: policy}
}

// clearPlannedChange ends a planned change: while Terraform applies, it plans once more what depends on it.
func (c *cluster) clearPlannedChange(policy string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.changes, policy)
}

func (c *cluster) recordPlannedChange(r *v1.PreviewPolicyRequest) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.changes == nil {
		c.changes = map[string]*v1.PreviewPolicyRequest{}
	}
	c.changes[r.GetName()] = r
}

// requireLevel refuses in a plan what the cluster's level does not have yet. A broker that does not tell its level finds out in the apply.
func (c *cluster) requireLevel(ctx context.Context, level storage.Level, diags *diag.Diagnostics) {
	c.mu.Lock()
	has := c.level
	c.mu.Unlock()
	if has < level {
		resp, _ := callWithRetry(ctx, c, planTimeout, "read the cluster's level", func(ctx context.Context) (*v1.GetClusterStatusResponse, error) {
			return c.Admin().GetClusterStatus(ctx, &v1.GetClusterStatusRequest{Page: &v1.PageRequest{PageSize: 1}})
		})
		has = storage.Level(resp.GetLevel())
		c.mu.Lock()
		c.level = max(c.level, has)
		c.mu.Unlock()
	}
	if has > 0 && has < level {
		diags.AddError(fmt.Sprintf("this needs level %d, and the cluster is at level %d: once every broker runs a version that has it, raise the level with `malachi cluster level %[1]d`", level, has), "")
	}
}

// open makes the client; it does no I/O but to read the authorities. After an error it names the attribute at fault.
func (c *cluster) open(server, ca types.String) (attribute string, err error) {
	file, scheme, cfg := cmp.Or(ca.ValueString(), os.Getenv("MALACHI_TLS_CA")), "http", client.Config{}
	if file != "" {
		roots, err := transport.Authorities(file)
		if err != nil {
			return "tls_ca", fmt.Errorf("tls_ca: %w", err)
		}
		scheme, cfg.TLS = "https", &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: roots}
	}
	list := cmp.Or(os.Getenv("MALACHI_SERVER"), strings.TrimPrefix(values.DefaultServer, "http://"))
	if !server.IsNull() {
		list = server.ValueString()
	}
	for _, word := range values.Words(list) {
		base, err := values.Server(word, scheme)
		if err != nil {
			return "server", fmt.Errorf("server %w", err)
		}
		if !slices.Contains(cfg.Servers, base) {
			cfg.Servers = append(cfg.Servers, base)
		}
	}
	c.servers = strings.Join(cfg.Servers, ", ")
	c.Client, err = client.New(cfg)
	return "server", err
}

// errUnknown: the provider block refers to what is made in the same apply.
var errUnknown = errors.New("server or tls_ca of the provider block is known after the apply only: first apply what it refers to, with -target")

// callWithRetry carries out a call, which must come to the same if it is carried out twice. It is repeated while a broker answers that it may do it later, and once for each broker
// that does not answer.
func callWithRetry[Resp any](ctx context.Context, c *cluster, most time.Duration, op string, call func(context.Context) (Resp, error)) (Resp, error) {
	var none Resp
	if c.Client == nil {
		return none, errUnknown
	}
	deadline := time.Now().Add(min(most, retryTimeout))
	wait := pause.Backoff{First: 50 * time.Millisecond, Most: time.Second}
	for silent := 0; ; {
		bounded, cancel := context.WithTimeout(ctx, most)
		resp, err := call(bounded)
		cancel()
		if err == nil {
			return resp, nil
		}
		f := &failure{c.servers, client.AsError(op, err)}
		if verb, _, _ := strings.Cut(op, " "); slices.Contains([]string{"describe", "list", "preview", "read"}, verb) {
			f.call.OutcomeUnknown = false // reading changes nothing
		}
		pausing := max(wait.Next(), f.call.RetryDelay)
		if f.isUnreachable() {
			silent++
		}
		if !f.call.Temporary() || silent > strings.Count(c.servers, ",") || time.Now().Add(pausing).After(deadline) || pause.For(ctx, pausing) != nil {
			return none, f
		}
	}
}

// hints say what to do about a reason.
var hints = map[v1.Reason]string{
	v1.Reason_TOPIC_NOT_FOUND:   "create it; if Terraform does, refer to it, as in topic = malachi_topic.orders.name, so that it comes first",
	v1.Reason_POLICY_NOT_FOUND:  "create it; if Terraform does, refer to it, as in policy = malachi_storage_policy.week.name, so that it comes first",
	v1.Reason_GROUP_HAS_MEMBERS: "malachi group reset and group delete have --force for that",
}

// failure is a call that failed, with what the reader of a plan can do about it.
type failure struct {
	servers string
	call    *client.Error
}

// Unwrap gives the *client.Error.
func (f *failure) Unwrap() error { return f.call }

// isUnreachable reports whether no broker has said anything.
func (f *failure) isUnreachable() bool {
	return f.call.Reason == v1.Reason_REASON_UNSPECIFIED && slices.Contains([]connect.Code{connect.CodeUnavailable, connect.CodeDeadlineExceeded, connect.CodeUnknown}, f.call.Code)
}

// Error is one line.
func (f *failure) Error() string {
	if op, ok := errors.AsType[*net.OpError](f.call); ok && op.Op == "dial" {
		return fmt.Sprintf("no broker answers at %s (%v): start it, or name another one as server in the provider block or in MALACHI_SERVER", f.servers, op.Err)
	}
	for _, security := range []struct {
		err  error
		text string
	}{
		{client.ErrWantsTLS, "the broker at %s speaks TLS: name it with https:// as server, and its authorities as tls_ca if this machine does not know them"},
		{client.ErrSpeaksNoTLS, "the broker at %s does not speak TLS: name it with http:// as server, without tls_ca"},
		{client.ErrOtherName, "the certificate of the broker at %s is not for that name: name it as server by one that it is for"},
		{client.ErrUntrusted, "the certificate of the broker at %s is not trusted: name its authorities as tls_ca"},
	} {
		if errors.Is(f.call, security.err) {
			return fmt.Sprintf(security.text, f.servers)
		}
	}
	s := strings.ReplaceAll(storage.Text(errors.New(cmp.Or(f.call.Message, f.call.Op+": "+f.call.Code.String()))), "\n", "; ")
	switch {
	case f.call.Code == connect.CodeUnimplemented:
		return fmt.Sprintf("%s: the broker at %s does not have this call: it is older than the provider, or no Malachi broker", f.call.Op, f.servers)
	case f.call.Reason != v1.Reason_REASON_UNSPECIFIED:
	case f.call.Code == connect.CodeDeadlineExceeded:
		s = fmt.Sprintf("the broker at %s did not answer in time: %s", f.servers, s)
	case f.call.Unwrap() != nil:
		s = fmt.Sprintf("%s: is there a Malachi broker at %s? (%s)", s, f.servers, f.call.Code)
	}
	if hint := hints[f.call.Reason]; hint != "" {
		s += ": " + hint
	}
	if f.call.OutcomeUnknown {
		s += "; whether it was done is not known"
	}
	return s
}

// errorText is an error's text on one line.
func errorText(err error) string {
	s := storage.Text(err)
	for _, kind := range []error{storage.ErrInvalid, storage.ErrConflict} { // the rest says it better
		s = strings.TrimSuffix(s, ": "+kind.Error())
	}
	return s
}

// reasonOf is the broker's for an error; unspecified if it gave none.
func reasonOf(err error) v1.Reason {
	if e, ok := errors.AsType[*client.Error](err); ok {
		return e.Reason
	}
	return v1.Reason_REASON_UNSPECIFIED
}

// callIfReachable asks what a plan can do without. False: there is no answer, as no broker answers; the plan then says once what it leaves out.
func callIfReachable[Resp any](ctx context.Context, c *cluster, diags *diag.Diagnostics, op string, call func(context.Context) (Resp, error)) (resp Resp, answered bool, err error) {
	c.mu.Lock()
	silent := c.offlineReason
	c.mu.Unlock()
	if silent == "" {
		resp, err = callWithRetry(ctx, c, planTimeout, op, call)
		f, failed := errors.AsType[*failure](err)
		if !failed || !f.isUnreachable() {
			return resp, true, err
		}
		silent = errorText(f)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.offlineReason = silent; !c.warnedOffline {
		c.warnedOffline = true
		diags.AddWarning("planned without a broker: "+silent,
			"Left out: whether the names are free, whether the policies are valid, and what of the data they would delete. The apply needs a broker, and finds out.")
	}
	return resp, false, nil
}
