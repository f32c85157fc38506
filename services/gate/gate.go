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
	"log/slog"
	"strings"
	"sync"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/access"
	"github.com/malachilog/malachi/services/access/refresh"
	"github.com/malachilog/malachi/services/admission"
	"github.com/malachilog/malachi/services/rpc"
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
	Logger    *slog.Logger
}

// Gate implements admission.Gate. It is safe for concurrent use.
type Gate struct {
	cfg     Config
	deps    Deps
	refresh *refresh.Shared
	audit   *auditLog
	usage   usage

	mu sync.RWMutex
	// proofs caches verified tokens by their hash. It is emptied when full, and every minute, so
	// that a signing key which the issuer has withdrawn stops working.
	proofs map[[sha256.Size]byte]*access.Proof
}

const maxCachedProofs = 10_000

// New returns a gate. It starts nothing.
func New(cfg Config, deps Deps) *Gate {
	return &Gate{
		cfg: cfg, deps: deps, audit: newAuditLog(deps.Logger), proofs: map[[sha256.Size]byte]*access.Proof{},
		refresh: refresh.New(refresh.Config{Interval: 100 * time.Millisecond, Timeout: 2 * time.Second}, deps.Refresh),
	}
}

// Run refreshes the state on demand, and summarizes repeated denials, until ctx is done.
func (g *Gate) Run(ctx context.Context) {
	var background sync.WaitGroup
	defer background.Wait()
	background.Go(func() { g.refresh.Run(ctx) })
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
	r := rules[call.Route]
	if r == nil {
		return nil, nil, rpc.Fail(
			v1.Reason_UNIMPLEMENTED,
			nil,
			"this broker does not serve %s",
			access.Quote(call.Route),
		)
	}
	p := &pass{gate: g, rule: r, call: call, authorization: call.Header.Get("Authorization"), began: time.Now()}
	ctx, err := p.admit(ctx)
	if err != nil {
		return nil, nil, err
	}
	return ctx, p, nil
}

// Usage returns the denials that the current grants do not resolve, and the last use of each key.
func (g *Gate) Usage() ([]Denial, []KeyUse) {
	return g.audit.list(g.deps.State()), g.usage.listKeys()
}

var (
	noCredential = &access.Proof{}
	errNotBearer = access.Unauthenticated("the Authorization header must be `Bearer` and an API key or token")
)

// prove verifies the value of an Authorization header. With keysOnly, it leaves out OIDC, which
// can wait for the issuer. Errors: *access.Denial, storage.ErrUnavailable.
func (g *Gate) prove(ctx context.Context, header string, st *access.State, keysOnly bool) (*access.Proof, error) {
	if header == "" {
		return noCredential, nil
	}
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
	id := sha256.Sum256([]byte(text))
	g.mu.RLock()
	proof := g.proofs[id]
	g.mu.RUnlock()
	if proof != nil {
		return proof, nil
	}
	var err error
	if isToken {
		proof, err = access.ProveToken(text, st.Secret())
	} else {
		proof, err = g.deps.ProveOIDC(ctx, text)
	}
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
