package wire

import (
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
	"github.com/malachilog/malachi/storage/replication/catchup"
)

// kinds maps wire refusals to the responses of the replication state machine.
var kinds = map[intrav1.Refusal]replication.ResponseKind{
	intrav1.Refusal_REFUSAL_UNSPECIFIED:     replication.ResponseOK,
	intrav1.Refusal_REFUSAL_GAP:             replication.ResponseGap,
	intrav1.Refusal_REFUSAL_BUSY:            replication.ResponseBusy,
	intrav1.Refusal_REFUSAL_UNKNOWN_SEGMENT: replication.ResponseUnknown,
	intrav1.Refusal_REFUSAL_FENCED:          replication.ResponseFenced,
	intrav1.Refusal_REFUSAL_SEALED:          replication.ResponseSealed,
	intrav1.Refusal_REFUSAL_STORAGE_FAILED:  replication.ResponseFailed,
	intrav1.Refusal_REFUSAL_DAMAGED:         replication.ResponseDamaged,
}

// refusals is the inverse of kinds.
var refusals = func() map[replication.ResponseKind]intrav1.Refusal {
	out := map[replication.ResponseKind]intrav1.Refusal{}
	for refusal, kind := range kinds {
		out[kind] = refusal
	}
	return out
}()

// Refuse sets the refusal of a response, unless it already has one.
func Refuse(answer *intrav1.SegmentAnswer, err error, end storage.End) {
	if answer.Refusal != intrav1.Refusal_REFUSAL_UNSPECIFIED {
		return
	}
	answer.Refusal, answer.Text, answer.End = rpc.RefusalOf(err), err.Error(), 0
	if a, ok := replication.ResponseFor(err, end); ok {
		answer.Refusal, answer.End = refusals[a.Kind], uint64(a.End)
	}
}

// DecodeResponse decodes a follower's response. ok is false if it is nil or of an unknown kind.
func DecodeResponse(a *intrav1.SegmentAnswer) (_ replication.Response, ok bool) {
	kind := kinds[a.GetRefusal()]
	return replication.Response{Kind: kind, End: storage.End(a.GetEnd())}, a != nil && kind != 0
}

// Outcome summarizes the response to a catch-up request.
func Outcome(responses []*intrav1.SegmentAnswer, err error) (o catchup.Outcome) {
	if err != nil {
		return catchup.OutcomeLost
	}
	for _, a := range responses {
		switch answer, ok := DecodeResponse(a); {
		case answer.Kind == replication.ResponseOK:
			return catchup.OutcomeStored
		case !ok, answer.Kind == replication.ResponseBusy:
			o = catchup.OutcomeRefused
		}
	}
	return o
}
