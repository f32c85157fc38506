package kafka

import (
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

func TestDevServesTheKafkaAddressThatItPrints(t *testing.T) {
	t.Parallel()
	dev := launch(t, []string{testhost.Binary(t)}, "dev", "--data", t.TempDir(), "--api", ":0", "--kafka", ":0")
	testwait.Until(
		t,
		"it is ready",
		func() bool { return dev.hasExited() || strings.Contains(dev.log.String(), "Ctrl-C") },
	)
	_, address, _ := strings.Cut(dev.log.String(), "Kafka clients connect to ")
	if address, _, _ = strings.Cut(address, ".\n"); !strings.HasPrefix(address, "127.0.0.1:") {
		t.Fatalf("the address is %q", address)
	}
	c := &cluster{t: t, seeds: []string{address}}
	a, _ := c.connectAdmin()
	check(t, a.create("t", 1))
	ledger{}.add(c.send(spread("t", 0, 10, 1)...)...).wantEqual(t, c.poll(c.connect(kgo.ConsumeTopics("t")), 10))
}
