package admin

import (
	"context"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"

	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/kafka"
)

// Access manages the users and the ACLs.
type Access interface {
	api.AccessServiceHandler
	// Confirm waits until all brokers have applied a version of the access state, and returns those
	// that did not in time.
	Confirm(ctx context.Context, version uint64) (unconfirmed []string)
}

// checkConfirmed fails if some brokers may still allow what a stored change has revoked. Kafka has
// no partial success, and REQUEST_TIMED_OUT is its code for an unknown outcome.
func checkConfirmed(unconfirmed []string) error {
	if len(unconfirmed) == 0 {
		return nil
	}
	return kafka.Fail(kerr.RequestTimedOut, "the change is stored, but these brokers did not confirm it, and may "+
		"allow the former access until they reconnect: %s; stop them if that is urgent", strings.Join(unconfirmed, ", "))
}
