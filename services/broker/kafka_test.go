package broker_test

import (
	"crypto/tls"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/internal/testcluster"
	"github.com/malachilog/malachi/internal/testport"
)

func TestKafkaListenerUsesTheTLSOfTheAPI(t *testing.T) {
	t.Parallel()
	files, roots := certificates(t)
	c := testcluster.New(t, 1)
	b := c.Brokers[0]
	b.TLS, b.Kafka = files, testport.Reserve(t, 1)[0]
	c.Start()
	for _, secure := range []*tls.Config{{RootCAs: roots}, nil} {
		k, err := kgo.NewClient(kgo.SeedBrokers(b.Kafka), kgo.DialTLSConfig(secure))
		if err != nil {
			t.Fatal(err)
		}
		if err := k.Ping(t.Context()); (err == nil) != (secure != nil) {
			t.Errorf("with TLS %t: %v", secure != nil, err)
		}
		k.Close()
	}
}
