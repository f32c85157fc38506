// Package gate is the one place where calls are authenticated, authorized, rate-limited and
// audited. It applies the decisions of package access to the rules in rules.go.
//
// Decisions use the access state that this broker last applied, so known callers keep working
// without a quorum. Only a denial needs a fresh read. Run owns the background goroutines. Rate
// limits, the table of denials and the use of keys are in memory and are lost at a restart.
package gate

import (
	"context"
	"crypto/sha256"
	"crypto/x509"
	"log/slog"
	"net/http"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/refresh"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// Config holds the settings of a Gate.
type Config struct {
	// AdminKeys are admins on this broker, whatever the cluster's state says.
	AdminKeys []access.KeyHash
}

// Deps are the collaborators of a Gate.
type Deps struct {
	// State returns the access state as last applied. It must not block.
	State func() *access.State
	// Refresh returns once State reflects every change that was committed before the call.
	Refresh func(context.Context) error
	// ProveOIDC verifies a JWT. It is nil without an issuer.
	ProveOIDC func(ctx context.Context, token string) (*access.Proof, error)
	// VerifyCertificates checks a client's chain, and returns its expiry. It is nil without TLS.
	VerifyCertificates func([]*x509.Certificate) (time.Time, error)
	Logger             *slog.Logger
	// Supervisor reports the panics of background work. It is optional.
	Supervisor *jobs.Supervisor
}

// Gate implements admission.Gate. It is safe for concurrent use.
type Gate struct {
	cfg     Config
	deps    Deps
	refresh *refresh.Shared
	audit   *auditLog
	usage   usage
	secrets adminSecrets

	epoch        atomic.Pointer[epoch]
	eventStreams subjectStreams

	attempts attempts
	hashing  chan struct{} // a semaphore that leaves most of the CPU to callers who have signed in

	mu sync.RWMutex
	// proofs caches verified tokens and certificates. It is emptied when full, and every minute, so
	// that a withdrawn signing key or CA stops working.
	proofs map[proofID]*access.Proof
}

// proofID has the kind of a credential, because a certificate is public and must not pass as a
// token.
type proofID struct {
	isCertificate bool
	hash          [sha256.Size]byte
}

const maxCachedProofs = 10_000

// New returns a gate. It starts nothing.
func New(cfg Config, deps Deps) *Gate {
	g := &Gate{
		cfg: cfg, deps: deps, audit: newAuditLog(deps.Logger), proofs: map[proofID]*access.Proof{},
		hashing: make(chan struct{}, max(1, runtime.GOMAXPROCS(0)/4)),
		refresh: refresh.New(refresh.Config{Interval: 100 * time.Millisecond, Timeout: 2 * time.Second}, deps.Refresh),
	}
	g.secrets.learned = make(chan struct{}, 1)
	g.eventStreams.open = map[subject]int{}
	g.epoch.Store(newEpoch())
	return g
}

// Run refreshes the state on demand, and summarizes repeated denials, until ctx is done.
func (g *Gate) Run(ctx context.Context) {
	var loops jobs.Group
	loops.Start(ctx, "user-refresh", g.refresh.Run)
	loops.Start(ctx, "audit-summary", g.summaryLoop)
	loops.Wait()
}

// summaryLoop logs the repeated denials, and forgets outdated usage and proofs.
func (g *Gate) summaryLoop(ctx context.Context) {
	defer g.audit.summarize(context.WithoutCancel(ctx))
	for pause.For(ctx, time.Minute) == nil {
		g.audit.summarize(ctx)
		g.usage.forgetDeleted(g.deps.State(), g.cfg.AdminKeys)
		g.mu.Lock()
		clear(g.proofs)
		g.mu.Unlock()
	}
}

// Admit implements admission.Gate. It refuses a route that has no rule.
func (g *Gate) Admit(ctx context.Context, call admission.Call) (context.Context, admission.Pass, error) {
	r := findRule(call.Route)
	if r == nil {
		return nil, nil, rpc.Fail(
			v1.Reason_UNIMPLEMENTED,
			nil,
			"this broker does not serve %s",
			access.Quote(call.Route),
		)
	}
	p := &pass{gate: g, rule: r, call: call, authorization: call.Header.Get("Authorization"), began: time.Now()}
	if request, isHTTP := call.Request.(*http.Request); isHTTP && r.takesBasic {
		if _, password, _ := request.BasicAuth(); password != "" {
			p.authorization = "Bearer " + password
		}
	}
	if call.URLToken != "" {
		p.authorization = "Bearer " + call.URLToken
	}
	admitted, err := p.admit(ctx)
	if err != nil {
		p.noteCaller(ctx)
		return nil, nil, err
	}
	return admitted, p, nil
}

// IsEnforcedDespite reports whether a route is enforced although the mode lets calls pass. Its
// denials then say nothing about what the enforce mode would change.
func IsEnforcedDespite(mode access.Mode, route string) bool {
	r := findRule(route)
	return mode != access.Enforce && r != nil && r.everyMode
}

// Usage returns the denials that the current grants do not resolve, and the last use of each key.
func (g *Gate) Usage() ([]Denial, []KeyUse) {
	return g.audit.list(g.deps.State()), g.usage.listKeys()
}

var (
	noCredential = &access.Proof{}
	errNotBearer = access.Unauthenticated("the Authorization header must be `Bearer` and an API key or token")
)

// prove verifies the first credential that a call has. An invalid one never falls back to the next.
// With keysOnly, it leaves out OIDC, which can wait for the issuer. Errors: *access.Denial,
// storage.ErrUnavailable.
func (p *pass) prove(ctx context.Context, st *access.State, keysOnly bool) (*access.Proof, error) {
	switch {
	case p.call.Password != nil:
		return p.call.Password, nil
	case p.call.URLToken != "":
		return p.proveURLToken(ctx, st)
	case p.authorization != "":
		return p.gate.proveBearer(ctx, p.authorization, st, keysOnly)
	case len(p.call.Certificates) > 0:
		return p.gate.proveCertificate(p.call.Certificates)
	}
	return noCredential, nil
}

func (g *Gate) proveCertificate(chain []*x509.Certificate) (*access.Proof, error) {
	return g.proveOnce(proofID{true, sha256.Sum256(chain[0].Raw)}, func() (*access.Proof, error) {
		expires, err := g.deps.VerifyCertificates(chain)
		if err != nil {
			// The text of an expiry has the current time, which would make each denial a new kind.
			cause, _, _ := strings.Cut(err.Error(), ": current time")
			return nil, access.Unauthenticated("the client certificate is invalid: %.300s", cause)
		}
		// Certificates without an end have the year 9999, which overflows in nanoseconds.
		return access.ProveCertificate(chain[0].RawSubject, storage.Time(min(expires.Unix(), 1<<33)*int64(time.Second)))
	})
}

// proveBearer verifies the value of an Authorization header.
func (g *Gate) proveBearer(ctx context.Context, header string, st *access.State, keysOnly bool) (*access.Proof, error) {
	scheme, text, _ := strings.Cut(header, " ")
	text = strings.TrimSpace(text)
	isToken := strings.HasPrefix(text, access.TokenPrefix)
	switch {
	case !strings.EqualFold(scheme, "Bearer") || text == "":
		return nil, errNotBearer
	case !isToken && strings.Count(text, ".") != 2:
		hash, err := access.HashKey(text)
		if err != nil {
			return nil, access.Unauthenticated("%s", strings.TrimSuffix(err.Error(), ": "+storage.ErrInvalid.Error()))
		}
		return &access.Proof{Kind: access.ByKey, Key: hash}, nil
	case !isToken && (keysOnly || g.deps.ProveOIDC == nil):
		return nil, access.Unauthenticated("this broker has no oidc_issuer: send an API key or token instead of a JWT")
	}
	return g.proveOnce(proofID{false, sha256.Sum256([]byte(text))}, func() (*access.Proof, error) {
		if isToken {
			return access.ProveToken(text, st.Secret())
		}
		return g.deps.ProveOIDC(ctx, text)
	})
}

// proveOnce returns a cached proof, or else that of verify.
func (g *Gate) proveOnce(id proofID, verify func() (*access.Proof, error)) (*access.Proof, error) {
	g.mu.RLock()
	proof := g.proofs[id]
	g.mu.RUnlock()
	if proof != nil {
		return proof, nil
	}
	proof, err := verify()
	if err != nil {
		return nil, err
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if len(g.proofs) >= maxCachedProofs {
		clear(g.proofs)
	}
	g.proofs[id] = proof
	return proof, nil
}

// Mode returns the access mode that this broker applies.
func (g *Gate) Mode() access.Mode { return g.deps.State().Mode() }
