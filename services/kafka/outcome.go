package kafka

import (
	"errors"
	"io"
	"net"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
)

// unknownRoute is the method of a request that has no handler.
const unknownRoute = "kafka/Unknown"

// noteFailure records an error for the count of refused calls. topic may be "". Kafka's codes merge
// many causes, so an error that has a native reason is counted under that.
func (c *Call) noteFailure(topic string, err error) {
	switch code, hasCode := errors.AsType[*kerr.Error](err); {
	case err == nil, errors.Is(err, errUnproven), errors.Is(err, errMoved):
	case code == kerr.MemberIDRequired, code == kerr.RebalanceInProgress, code == kerr.ConcurrentTransactions:
		// These are normal steps of their protocols.
	case errors.Is(err, ErrElastic):
		c.outcome.Note(admission.Refusal{Reason: admission.ElasticTopic, Topic: topic})
	case hasCode:
		c.outcome.Note(admission.Refusal{Reason: code.Message, Topic: topic})
	default:
		rpc.NoteFailure(&c.outcome, topic, err)
	}
}

// conclude counts the request if it was refused. err is the error that closes its connection.
func (c *Call) conclude(route string, err error) {
	if !isDisconnect(err) {
		if _, _, _, isKnown := rpc.Describe(err); !isKnown {
			err = kerr.InvalidRequest // the log has the violation of the protocol
		}
		c.noteFailure("", err)
	}
	c.outcome.Note(admission.Refusal{Method: route, ClientID: c.ClientID})
	c.conn.server.deps.Admission.Conclude(&c.outcome)
}

// concludeUnframed counts a request that was refused before it became a Call, and returns err.
func (c *conn) concludeUnframed(err error) error {
	(&Call{conn: c}).conclude(unknownRoute, err)
	return err
}

// isDisconnect reports whether err is nil or an ordinary end of a connection.
func isDisconnect(err error) bool {
	_, isNetwork := errors.AsType[*net.OpError](err)
	return err == nil || isNetwork || errors.Is(err, errHangUp) || errors.Is(err, io.EOF) ||
		errors.Is(err, io.ErrUnexpectedEOF)
}
