package oidc

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
	"github.com/twmb/franz-go/pkg/sasl/plain"

	"github.com/malachilog/malachi/services/api/oidc"
)

func TestKafkaClientsSignInWithOIDC(t *testing.T) {
	s := newSite(t, prepare(t))
	broker := s.startBroker("", oidc.Config{Audience: "malachi"})
	s.run(0, "user create robots --oidc groups=robots --write t"+asAdmin)
	s.run(0, "topic create t"+asAdmin)
	// getToken returns a token once the API accepts (0) or refuses (4) it.
	getToken := func(client string, code int) string {
		s.eventually(code, "whoami"+s.saveToken(client, client))
		token, err := os.ReadFile(filepath.Join(s.dir, client))
		s.check(err)
		return string(token)
	}
	valid, foreign, expired := getToken("robot", 0), getToken("stranger", 4), getToken("brief", 4)
	for name, c := range map[string]struct {
		mechanism sasl.Mechanism
		topic     string
		want      error
	}{
		"bearer":   {oauth.Auth{Token: valid}.AsMechanism(), "t", nil},
		"password": {plain.Auth{User: "any", Pass: valid}.AsMechanism(), "t", nil},
		"no grant": {oauth.Auth{Token: valid}.AsMechanism(), "other", kerr.TopicAuthorizationFailed},
		"audience": {oauth.Auth{Token: foreign}.AsMechanism(), "t", kerr.SaslAuthenticationFailed},
		"expired":  {oauth.Auth{Token: expired}.AsMechanism(), "t", kerr.SaslAuthenticationFailed},
	} {
		k, err := kgo.NewClient(kgo.SeedBrokers(broker.Kafka), kgo.SASL(c.mechanism))
		s.check(err)
		if err = k.Ping(t.Context()); err == nil {
			err = k.ProduceSync(t.Context(), &kgo.Record{Topic: c.topic, Value: []byte(name)}).FirstErr()
		}
		k.Close()
		if !errors.Is(err, c.want) {
			t.Errorf("%s: got %v, want %v", name, err, c.want)
		}
	}
	s.run(0, "consume t --exit-at-end"+asAdmin, "bearer", "password")
}
