package gate

import (
	"context"
	"strings"
	"sync"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/storage"
)

// adminSecrets holds the secrets of the admin keys that have made a call since the start. The
// broker's configuration has only their hashes.
type adminSecrets struct {
	byKey   sync.Map // from access.KeyHash to *access.AdminSecret
	learned chan struct{}
}

type adminSecretKey struct{}

// noteAdminKey records the secret of the admin key that a call presents, if any. Unless the call
// moves records, the returned context has it too. The caller holds mu.
func (p *pass) noteAdminKey(ctx context.Context) context.Context {
	c, secrets := p.caller, &p.gate.secrets
	if c.Proof == nil || c.Kind != access.ByKey || c.Name() != access.AdminKeyUser {
		return ctx
	}
	secret, isKnown := secrets.byKey.Load(c.Key)
	if !isKnown {
		_, text, _ := strings.Cut(p.authorization, " ")
		text = strings.TrimSpace(text)
		if hash, err := access.HashKey(text); err != nil || hash != c.Key {
			return ctx
		}
		secret = new(access.NewAdminSecret(text))
		secrets.byKey.Store(c.Key, secret)
		select {
		case secrets.learned <- struct{}{}:
		default:
		}
	}
	if p.rule.flow != 0 {
		return ctx
	}
	return context.WithValue(ctx, adminSecretKey{}, secret)
}

// AdminSecret returns the secret of the admin key with which a call was made, or nil for any other
// credential. That includes a token of an admin key.
func AdminSecret(ctx context.Context) *access.AdminSecret {
	secret, _ := ctx.Value(adminSecretKey{}).(*access.AdminSecret)
	return secret
}

// ListSealingKeys returns a cluster's sealing key for each admin key that has made a call here.
func (g *Gate) ListSealingKeys(cluster storage.ClusterID) (keys []access.SealingKey) {
	for _, hash := range g.cfg.AdminKeys {
		if secret, isKnown := g.secrets.byKey.Load(hash); isKnown {
			key := secret.(*access.AdminSecret).DeriveSealingKey(cluster)
			keys = append(keys, access.SealingKey{Admin: hash, Key: key})
		}
	}
	return keys
}

// LearnedAdminKey returns a channel that is signaled after an admin key's first call.
func (g *Gate) LearnedAdminKey() <-chan struct{} { return g.secrets.learned }
