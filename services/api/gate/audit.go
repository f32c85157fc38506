package gate

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/internal/lru"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
)

const (
	// MaxDenials bounds the table of denials. The least recent kind is dropped first.
	MaxDenials = 1000
	// maxDenialLines bounds the denials that are logged immediately between two summaries, so that
	// callers without a credential cannot fill the log.
	maxDenialLines = 100
	// maxChangeBytes bounds the request in an audit event.
	maxChangeBytes = 8 << 10
)

// Denial counts the denials of one user and address for one cause.
type Denial struct {
	denialKey
	// Grantable means that giving Grant to User would let the calls pass.
	Grantable bool
	Route     string
	Count     uint64
	Last      time.Time

	need     access.Need
	who      []slog.Attr // of the last call
	enforced bool
	logged   uint64 // the part of Count that the log shows
}

type denialKey struct {
	User, Address, Text string
	Grant               access.Grant
	// despiteMode keeps calls that were refused apart from those that only would be.
	despiteMode bool
}

// auditLog writes audit events, and keeps the table of denials.
type auditLog struct {
	log slog.Handler

	mu      sync.Mutex
	denials lru.Map[denialKey, *Denial]
	lines   int    // since the last summary
	dropped uint64 // denials that left the table before they were logged
}

func newAuditLog(log *slog.Logger) *auditLog {
	return &auditLog{log: log.Handler()}
}

// write logs an event at any log level.
func (a *auditLog) write(ctx context.Context, level slog.Level, message string, attrs ...slog.Attr) {
	r := slog.NewRecord(time.Now(), level, message, 0)
	r.AddAttrs(slog.Bool("audit", true))
	r.AddAttrs(slices.DeleteFunc(attrs, func(a slog.Attr) bool { return a.Value.String() == "" })...)
	_ = a.log.Handle(ctx, r) // as slog.Logger does: there is nowhere to report it
}

func describeCaller(c access.Caller, call admission.Call) []slog.Attr {
	names := make([]string, len(c.Users))
	for i, u := range c.Users {
		names[i] = u.Name
	}
	attrs := []slog.Attr{slog.String("user", strings.Join(names, ","))}
	if c.Proof != nil && c.Key != (access.KeyHash{}) {
		attrs = append(attrs, slog.String("key_id", c.Key.ID()))
	}
	if c.Proof != nil {
		attrs = append(attrs, slog.String("subject", c.Subject), slog.String("subject_name", c.SubjectName),
			slog.String("issuer", c.Issuer))
	}
	return append(attrs, slog.String("address", admission.HostOf(call.Peer)), slog.String("procedure", call.Route))
}

// logChange records an administrative call.
func (a *auditLog) logChange(ctx context.Context, c access.Caller, call admission.Call, request any, err error) {
	outcome, change := "ok", ""
	if r, ok := request.(*v1.EraseKeyRequest); ok { // the key may identify a person
		request = &v1.EraseKeyRequest{Topic: r.GetTopic(), Uid: r.GetUid(), DryRun: r.GetDryRun()}
	}
	if r, ok := request.(*v1.PutUserRequest); ok {
		request = &v1.PutUserRequest{User: HideVerifiers(r.GetUser()), ExpectVersion: r.ExpectVersion}
	}
	if err != nil {
		// The request is left out: it may have been refused because it holds a secret, such as a
		// bucket URL with a password.
		_, _, detail, _ := rpc.Describe(err)
		outcome = detail.GetReason().String()
		if detail.GetOutcomeUnknown() {
			outcome = "unknown"
		}
	} else if m, ok := request.(proto.Message); ok {
		text, _ := protojson.Marshal(m) // a decoded message always encodes
		change = fmt.Sprintf("%.*s", maxChangeBytes, access.Redact(string(text)))
	} else if r, ok := request.(*http.Request); ok {
		change = fmt.Sprintf("%.*s", maxChangeBytes, access.Redact(r.URL.RequestURI()))
	}
	a.write(ctx, slog.LevelInfo, "administrative call", append(describeCaller(c, call),
		slog.String("resource", fmt.Sprintf("%.500s", access.Redact(resourceOf(request)))),
		slog.String("change", change), slog.String("outcome", outcome))...)
}

// logDenial counts a denial. The first of its kind since the last summary is logged immediately.
func (a *auditLog) logDenial(
	ctx context.Context, c access.Caller, call admission.Call, need access.Need, d *access.Denial, mode access.Mode,
) {
	key := denialKey{User: c.Name(), Address: admission.HostOf(call.Peer), Text: d.Text}
	key.despiteMode = IsEnforcedDespite(mode, call.Route)
	enforced := mode == access.Enforce || key.despiteMode
	if d.Grant.Validate() == nil { // otherwise it is a caller's text of any length
		key.Grant = d.Grant
	}
	if !d.Grantable {
		need = access.Need{}
	}
	now := time.Now()
	lock := locks.Acquire(&a.mu)
	defer lock.Release()
	e := a.touch(key)
	first := e.logged == e.Count && now.Sub(e.Last) >= time.Minute && a.lines < maxDenialLines
	e.Grantable, e.Route, e.Count, e.Last = d.Grantable, call.Route, e.Count+1, now
	e.need, e.who, e.enforced = need, describeCaller(c, call), enforced
	var attrs []slog.Attr
	if first {
		a.lines++
		attrs = e.takeUnlogged()
	}
	lock.Release()
	if first {
		a.write(ctx, slog.LevelWarn, "access denied", attrs...)
	}
}

// touch returns the entry for a key, as the most recent one. The caller holds mu.
func (a *auditLog) touch(key denialKey) *Denial {
	d := a.denials.Get(key)
	if d == nil {
		if a.denials.Len() == MaxDenials {
			oldest := a.denials.RemoveOldest()
			a.dropped += oldest.Count - oldest.logged
		}
		d = &Denial{denialKey: key}
		a.denials.Put(key, d)
	}
	return d
}

// takeUnlogged returns the event for the denials that the log does not show yet.
func (d *Denial) takeUnlogged() []slog.Attr {
	outcome, grant := "would be denied", ""
	if d.enforced {
		outcome = "denied"
	}
	if d.Grant.Action != 0 {
		grant = d.Grant.String()
	}
	count := d.Count - d.logged
	d.logged = d.Count
	return append(slices.Clone(d.who), slog.String("grant", grant), slog.String("reason", d.Text),
		slog.String("outcome", outcome), slog.Uint64("count", count))
}

// summarize logs the denials that were only counted.
func (a *auditLog) summarize(ctx context.Context) {
	var events [][]slog.Attr
	lock := locks.Acquire(&a.mu)
	defer lock.Release()
	for d := range a.denials.Values() {
		if d.Count > d.logged {
			events = append(events, d.takeUnlogged())
		}
	}
	if a.dropped > 0 {
		events = append(events, []slog.Attr{
			slog.String("reason", "too many kinds of denials to list"), slog.Uint64("count", a.dropped),
		})
	}
	a.lines, a.dropped = 0, 0
	lock.Release()
	for _, attrs := range events {
		a.write(ctx, slog.LevelWarn, "access denied", attrs...)
	}
}

// list returns the denials, newest first. It leaves out those that the user's grants now allow, and
// those that the grant for another denial would allow too, so that no more is suggested than
// needed: a producer that also describes its topic needs only `write`.
func (a *auditLog) list(st *access.State) []Denial {
	var all []Denial
	lock := locks.Acquire(&a.mu)
	defer lock.Release()
	for d := range a.denials.Values() {
		all = append(all, *d)
	}
	lock.Release()
	slices.Reverse(all)
	return slices.DeleteFunc(slices.Clone(all), func(d Denial) bool {
		if !d.Grantable {
			return false
		}
		return st.Allows(cmp.Or(st.User(d.User), &access.User{Name: d.User}), d.need) ||
			slices.ContainsFunc(all, func(other Denial) bool {
				return other.Grantable && other.User == d.User && other.Grant != d.Grant &&
					countGrants(other.need) < countGrants(d.need) && (access.Grants{other.Grant}).Meet(d.need) &&
					!IsEnforcedDespite(st.Mode(), other.Route) // it must not hide a call that enforcing would break
			})
	})
}

// countGrants returns how many kinds of grants can meet a need.
func countGrants(n access.Need) (count int) {
	for _, action := range n.Actions {
		if !action.IsOfACLs() {
			count++
		}
	}
	return count
}
