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

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/values"
	"github.com/malachilog/malachi/services/host/keyfile"
	"github.com/malachilog/malachi/storage"
)

const (
	// callTimeout bounds one call.
	callTimeout = 15 * time.Second
	// longCall is the timeout for resizing a topic.
	longCall = 12 * time.Hour
	// retryTimeout bounds retries while a broker starts or a leader is elected.
	retryTimeout = 30 * time.Second
	// planTimeout bounds optional calls during a plan.
	planTimeout = 5 * time.Second
)

// cluster is the provider's client and the state shared between resources. It is safe for
// concurrent use.
type cluster struct {
	*client.Client
	servers string // for messages

	// undeletable holds, by name, until when a deleted topic can be undeleted. It is read once.
	undeletable     map[string]time.Time
	undeletableOnce sync.Once

	mu            sync.Mutex
	offlineReason string // if set, the plan runs without a broker
	warnedOffline bool
	// changes holds the planned changes of policies and bindings, because they can delete records
	// together.
	changes map[changeKey]*v1.PreviewPolicyRequest
	// topicChanges holds the planned changes of overrides by topic, for the same reason.
	topicChanges map[string]topicChange
	// deletedGroups holds, by topic and group, the positions that this apply has deleted.
	deletedGroups map[string]map[string]string
	// managed holds the resources in the state. Creating one of them is a replacement. For ACLs,
	// the kind also says whether the resource stays: see keptACL.
	managed map[string]bool
}

// markManaged records that a resource, identified by kind and name, is in the state.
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

// open creates the client. Its only I/O is reading the CA and key files. On an error it returns the
// offending attribute.
func (c *cluster) open(m providerModel) (attribute string, err error) {
	file := cmp.Or(m.CA.ValueString(), os.Getenv("MALACHI_TLS_CA"))
	scheme := "http"
	cfg := client.Config{}
	if file != "" {
		roots, err := keyfile.LoadCAs(file)
		if err != nil {
			return "tls_ca", fmt.Errorf("tls_ca: %w", err)
		}
		scheme, cfg.TLS = "https", &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: roots}
	}
	list := cmp.Or(os.Getenv("MALACHI_SERVER"), strings.TrimPrefix(values.DefaultServer, "http://"))
	if !m.Server.IsNull() {
		list = m.Server.ValueString()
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
	if attribute, err := m.setCredential(&cfg); err != nil {
		return attribute, err
	}
	if c.Client, err = client.New(cfg); errors.Is(err, client.ErrPlaintext) {
		err = fmt.Errorf("the key would be sent unencrypted to %s: use https, or set allow_plaintext", c.servers)
	}
	return "server", err
}

// errUnknown means that the provider block depends on a resource in the same apply.
var errUnknown = errors.New("a setting of the provider block is known only after the apply: " +
	"apply its dependencies first, with -target")

// callWithRetry makes an idempotent call. It retries temporary errors until retryTimeout, and
// connection failures once per broker.
func callWithRetry[Resp any](
	ctx context.Context, c *cluster, timeout time.Duration, op string, call func(context.Context) (Resp, error),
) (Resp, error) {
	var none Resp
	if c.Client == nil {
		return none, errUnknown
	}
	deadline := time.Now().Add(min(timeout, retryTimeout))
	wait := pause.Backoff{First: 50 * time.Millisecond, Max: time.Second}
	for connectFailures := 0; ; {
		bounded, cancel := context.WithTimeout(ctx, timeout)
		resp, err := none, c.CheckLevel(bounded, "") // an old cluster could ignore parts of the request
		if err == nil {
			resp, err = call(bounded)
		}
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
			connectFailures++
		}
		hasTriedAllBrokers := connectFailures > strings.Count(c.servers, ",")
		if !f.call.Temporary() || hasTriedAllBrokers || time.Now().Add(pausing).After(deadline) ||
			pause.For(ctx, pausing) != nil {
			return none, f
		}
	}
}

// hints holds advice for error reasons.
var hints = map[v1.Reason]string{
	v1.Reason_TOPIC_NOT_FOUND: "create it, " +
		"or reference it as in topic = malachi_topic.orders.name so that Terraform creates it first",
	v1.Reason_POLICY_NOT_FOUND: "create it, or reference it as in policy = " +
		"malachi_storage_policy.week.name so that Terraform creates it first",
	v1.Reason_CONSENT_REQUIRED:  "set it in the topic's attribute accept, and apply that before a deletion",
	v1.Reason_GROUP_HAS_MEMBERS: "malachi group reset and group delete have --force for that",
	v1.Reason_UNAUTHENTICATED:   "set key_file in the provider block, or MALACHI_KEY_FILE, to a valid key",
}

// failure is a failed call, with advice for the user.
type failure struct {
	servers string
	call    *client.Error
}

// Unwrap returns the *client.Error.
func (f *failure) Unwrap() error { return f.call }

// isUnreachable reports whether the call failed without a response from a broker.
func (f *failure) isUnreachable() bool {
	return f.call.Reason == v1.Reason_REASON_UNSPECIFIED && slices.Contains([]connect.Code{
		connect.CodeUnavailable, connect.CodeDeadlineExceeded, connect.CodeUnknown,
	}, f.call.Code)
}

// Error returns one line with the cause and the remedy.
func (f *failure) Error() string {
	if op, ok := errors.AsType[*net.OpError](f.call); ok && op.Op == "dial" {
		return fmt.Sprintf("no broker responds at %s (%v): start it, "+
			"or set server in the provider block or MALACHI_SERVER", f.servers, op.Err)
	}
	for _, security := range []struct {
		err  error
		text string
	}{
		{client.ErrWantsTLS, "the broker at %s requires TLS: use https:// in server, and tls_ca for a private CA"},
		{client.ErrSpeaksNoTLS, "the broker at %s does not use TLS: use http:// in server, without tls_ca"},
		{
			client.ErrOtherName,
			"the certificate of the broker at %s is not valid for that name: use one of its names in server",
		},
		{client.ErrUntrusted, "the certificate of the broker at %s is not trusted: set tls_ca to its CA"},
	} {
		if errors.Is(f.call, security.err) {
			return fmt.Sprintf(security.text, f.servers)
		}
	}
	s := strings.ReplaceAll(storage.Text(errors.New(cmp.Or(f.call.Message, f.call.Op+": "+f.call.Code.String()))),
		"\n", "; ")
	switch {
	case f.call.Code == connect.CodeUnimplemented:
		return fmt.Sprintf("%s: the server at %s does not implement this call: "+
			"it is older than the provider, or not a Malachi broker", f.call.Op, f.servers)
	case f.call.Reason != v1.Reason_REASON_UNSPECIFIED:
	case f.call.Code == connect.CodeDeadlineExceeded:
		s = fmt.Sprintf("the broker at %s did not respond in time: %s", f.servers, s)
	case f.call.Unwrap() != nil:
		s = fmt.Sprintf("%s: is there a Malachi broker at %s? (%s)", s, f.servers, f.call.Code)
	}
	if hint := hints[f.call.Reason]; hint != "" {
		s += ": " + hint
	}
	if f.call.OutcomeUnknown {
		s += "; the outcome is unknown"
	}
	return s
}

// errorText returns the message of err without a generic suffix.
func errorText(err error) string {
	s := storage.Text(err)
	for _, kind := range []error{storage.ErrInvalid, storage.ErrConflict} {
		s = strings.TrimSuffix(s, ": "+kind.Error())
	}
	return s
}

// reasonOf returns the broker's error reason, or REASON_UNSPECIFIED.
func reasonOf(err error) v1.Reason {
	if e, ok := errors.AsType[*client.Error](err); ok {
		return e.Reason
	}
	return v1.Reason_REASON_UNSPECIFIED
}

// callIfReachable makes an optional call during a plan. If no broker is reachable, it warns once
// and returns false.
func callIfReachable[Resp any](
	ctx context.Context, c *cluster, diags *diag.Diagnostics, op string, call func(context.Context) (Resp, error),
) (resp Resp, answered bool, err error) {
	c.mu.Lock()
	offlineReason := c.offlineReason
	c.mu.Unlock()
	if offlineReason == "" {
		resp, err = callWithRetry(ctx, c, planTimeout, op, call)
		f, failed := errors.AsType[*failure](err)
		if !failed || !f.isUnreachable() {
			return resp, true, err
		}
		offlineReason = errorText(f)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.offlineReason = offlineReason
	if !c.warnedOffline {
		c.warnedOffline = true
		diags.AddWarning("planned without a broker: "+offlineReason,
			"Name conflicts, policies, schemas and data loss were not checked. The apply needs a broker.")
	}
	return resp, false, nil
}
