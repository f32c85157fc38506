package wire

import (
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
	"github.com/malachilog/malachi/storage/replication/catchup"
)

// kinds maps wire refusals to the responses of the replication state machine.
var kinds = map[intrav1.Refusal]replication.AnswerKind{
	intrav1.Refusal_REFUSAL_UNSPECIFIED:     replication.AnswerOK,
	intrav1.Refusal_REFUSAL_GAP:             replication.AnswerGap,
	intrav1.Refusal_REFUSAL_BUSY:            replication.AnswerBusy,
	intrav1.Refusal_REFUSAL_UNKNOWN_SEGMENT: replication.AnswerUnknown,
	intrav1.Refusal_REFUSAL_FENCED:          replication.AnswerFenced,
	intrav1.Refusal_REFUSAL_SEALED:          replication.AnswerSealed,
	intrav1.Refusal_REFUSAL_STORAGE_FAILED:  replication.AnswerFailed,
	intrav1.Refusal_REFUSAL_DAMAGED:         replication.AnswerDamaged,
}

// refusals is the inverse of kinds.
var refusals = func() map[replication.AnswerKind]intrav1.Refusal {
	out := map[replication.AnswerKind]intrav1.Refusal{}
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
	if a, ok := replication.AnswerTo(err, end); ok {
		answer.Refusal, answer.End = refusals[a.Kind], uint64(a.End)
	}
}

// Answer decodes a follower's response. ok is false if it is nil or of an unknown kind.
func Answer(a *intrav1.SegmentAnswer) (_ replication.Answer, ok bool) {
	kind := kinds[a.GetRefusal()]
	return replication.Answer{Kind: kind, End: storage.End(a.GetEnd())}, a != nil && kind != 0
}

// Outcome summarizes the response to a catch-up request.
func Outcome(responses []*intrav1.SegmentAnswer, err error) (o catchup.Outcome) {
	if err != nil {
		return catchup.OutcomeLost
	}
	for _, a := range responses {
		switch answer, ok := Answer(a); {
		case answer.Kind == replication.AnswerOK:
			return catchup.OutcomeStored
		case !ok, answer.Kind == replication.AnswerBusy:
			o = catchup.OutcomeRefused
		}
	}
	return o
}
