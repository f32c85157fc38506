package sim

import (
	"crypto/sha256"
	"errors"

	"connectrpc.com/connect/v2"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/plain"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
)

// With the limit "users", the cluster enforces access control. The writers and followers then have
// only the grants that they need. All other steps use the admin key, or the broad grants of the
// anonymous user.

const adminUser = "admin"

func keyOf(user string) string { return access.NewKey(sha256.Sum256([]byte(user))) }

func hashKeyOf(user string) access.KeyHash {
	hash, _ := access.HashKey(keyOf(user))
	return hash
}

func (r *run) hasUsers() bool { return r.limits["users"] > 0 }

func (r *run) createUsers() {
	all, topics, followers := []string{"*"}, []string{"t*"}, followerPrefix+"*"
	users := []*v1.User{
		{Name: "anonymous", Grants: &v1.Grants{
			Write: all, Read: all, Consume: []string{"*/*"}, Manage: all, Policy: all, Group: all, Transaction: all,
			Subject: all, Cluster: v1.ClusterRole_OPERATE,
		}},
		{Name: "alice", Grants: &v1.Grants{Write: topics, Read: topics, Transaction: []string{"alice-*"}}},
		{Name: "bob", Grants: &v1.Grants{
			Write: []string{"t*", followers}, Read: topics, Transaction: []string{"bob-*"},
			Consume: []string{"t*/" + followers}, Group: []string{followers},
		}},
	}
	for _, u := range users {
		if u.Name != "anonymous" {
			u.Keys = []*v1.ApiKey{{Hash: hashKeyOf(u.Name).String()}}
		}
		call(r, r.client.Access().PutUser, &v1.PutUserRequest{User: u})
	}
}

func (r *run) newClientOf(user string, cfg client.Config) *client.Client {
	if r.hasUsers() {
		cfg.Credential = client.StaticCredential(keyOf(user))
	}
	sdk, err := r.cluster.NewClient(cfg)
	r.must(err)
	return sdk
}

func (r *run) signInAs(user string) []kgo.Opt {
	if !r.hasUsers() {
		return nil
	}
	return []kgo.Opt{kgo.SASL(plain.Auth{User: user, Pass: keyOf(user)}.AsMechanism())}
}

// trespass makes a call beyond Alice's grants. The model expects none of its records.
func (r *run) trespass(s step) string {
	if !r.hasUsers() {
		return "the cluster is open"
	}
	t, busy := r.model.Topic(s[1]), r.model.Topic("busy")
	allowed, denied := t.Stage("k0", r.newValue(), model.Native), busy.Stage("k0", r.newValue(), model.Native)
	sdk, ctx := r.newClientOf("alice", client.Config{}), r.newContext()
	defer sdk.Close(ctx) // it repeats the refusal
	var err error
	switch s[2] {
	case "produce":
		err = sdk.Produce(ctx, busy.Name, toNative(denied)...)
	case "transact":
		err = sdk.Transact(ctx, client.Write{Topic: t.Name, Records: toNative(allowed)},
			client.Write{Topic: busy.Name, Records: toNative(denied)})
	case "read":
		_, _, err = sdk.Get(ctx, busy.Name, []byte("k0"))
	case "fence":
		_, err = sdk.OpenProducer(ctx, "bob-kafka")
	case "kafka":
		k := r.newKafkaProducer(append(r.signInAs("alice"), kgo.UnknownTopicRetries(1))...)
		defer k.Close()
		err = k.ProduceSync(ctx, toKafka(busy, denied)...).FirstErr()
		if errors.Is(err, kerr.TopicAuthorizationFailed) {
			return ""
		}
	}
	if err == nil || client.AsError("", err).Code != connect.CodePermissionDenied {
		r.violate("grant", "a call without its grant has returned %v", err)
	}
	return ""
}
