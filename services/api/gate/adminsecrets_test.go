package gate

import (
	"net/http"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/storage"
)

// The broker knows the secret after the key's first call, but lends it to no other caller.
func TestOnlyTheAdminKeyItselfHasItsSecret(t *testing.T) {
	inv.Covers(t, "INV-A5")
	synctest.Test(t, func(t *testing.T) {
		w, cluster := newWorld(t), storage.ClusterID{1}
		key, hash := keyOf("root")
		_, unused := keyOf("unused")
		stored, storedHash := keyOf("stored")
		w.cfg.AdminKeys = []access.KeyHash{unused, hash}
		w.apply(access.Change{Put: &access.User{
			Name: "stored", Keys: []access.Key{{Hash: storedHash}}, Grants: access.Grants{{Action: access.Admin}},
		}})
		token, err := access.Token{
			Key: hash, Expires: storage.Time(time.Now().Add(time.Hour).UnixNano()),
			Scope: access.Grants{{Action: access.Admin}},
		}.Sign(access.Secret{1})
		w.want(err, 0)
		findSecret := func(authorization string) *access.AdminSecret {
			call := callOf("", api.AdminServiceRestorePoliciesProcedure)
			call.Header = http.Header{"Authorization": {authorization}}
			ctx, pass, err := w.begin(call, &v1.RestorePoliciesRequest{}, 0)
			w.want(err, 0)
			w.want(pass.End(ctx, nil), 0)
			return AdminSecret(ctx)
		}

		findSecret("Bearer " + token)
		if keys := w.ListSealingKeys(cluster); len(keys)+len(w.LearnedAdminKey()) > 0 {
			t.Errorf("before the key's first call: got %v or a signal, want neither", keys)
		}
		want := access.NewAdminSecret(key)
		for _, scheme := range []string{"bearer  ", "Bearer "} {
			if got := findSecret(scheme + key); got == nil || *got != want {
				t.Errorf("%q: got %x, want %x", scheme, got, want)
			}
		}
		for name, credential := range map[string]string{"a token of the key": token, "a stored admin": stored} {
			if findSecret("Bearer "+credential) != nil {
				t.Errorf("%s has a secret", name)
			}
		}
		wantKeys := []access.SealingKey{{Admin: hash, Key: want.DeriveSealingKey(cluster)}}
		if got := w.ListSealingKeys(cluster); !slices.Equal(got, wantKeys) || len(w.LearnedAdminKey()) != 1 {
			t.Errorf("got %v and %d signals, want %v and 1", got, len(w.LearnedAdminKey()), wantKeys)
		}
	})
}
