package broker_test

import (
	"crypto/tls"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/e2e/testcluster"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/testutil/testport"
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

func TestKcatUsesTLSAndSASL(t *testing.T) {
	if _, err := exec.LookPath("kcat"); err != nil && os.Getenv("CI") != "true" {
		t.Skip("kcat is not installed")
	}
	t.Parallel()
	b, key := testcluster.New(t, 1).Brokers[0], access.NewKey([32]byte{1})
	hash, _ := access.HashKey(key)
	b.TLS, _ = certificates(t)
	b.Kafka, b.KafkaAutoCreate, b.AdminKeys = testport.Reserve(t, 1)[0], true, []access.KeyHash{hash}
	b.Start()
	for _, step := range []struct{ password, args, want string }{
		{key, "-P -t t", ""},
		{key, "-X auto.offset.reset=earliest -e -G g t", "a record"},
		{access.NewKey([32]byte{2}), "-P -t t", "SASL authentication error"},
	} {
		cmd := exec.CommandContext(t.Context(), "kcat", "-b", b.Kafka, "-X", "security.protocol=SASL_SSL",
			"-X", "ssl.ca.location="+b.TLS.CA, "-X", "sasl.mechanism=PLAIN", "-X", "sasl.username=any",
			"-X", "sasl.password="+step.password)
		cmd.Args, cmd.Stdin = append(cmd.Args, strings.Fields(step.args)...), strings.NewReader("a record\n")
		out, err := cmd.CombinedOutput()
		if (err == nil) != (step.password == key) || !strings.Contains(string(out), step.want) {
			t.Fatalf("kcat %s: %v\n%s", step.args, err, out)
		}
	}
}
