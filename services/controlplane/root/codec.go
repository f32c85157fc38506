package root

import (
	"fmt"

	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

var deterministic = proto.MarshalOptions{Deterministic: true}

// Encode serializes a command as a log entry. It returns storage.ErrInvalid for strings that are
// not UTF-8.
func Encode(cmd Command) ([]byte, error) {
	p := &intrav1.RootCommand{Level: uint32(LevelOf(cmd))}
	cmd.encodeTo(p)
	b, err := deterministic.Marshal(p)
	if err != nil {
		return nil, fmt.Errorf("encode %T: %w: %w", cmd, storage.ErrInvalid, err)
	}
	return b, nil
}

// decode reads a log entry; see the decode of package metadata.
func decode(entry []byte, understood storage.Level) (Command, storage.Level, error) {
	var p intrav1.RootCommand
	if err := proto.Unmarshal(entry, &p); err != nil {
		return nil, 0, fmt.Errorf("decode root command: %w: %w", storage.ErrCorrupt, err)
	}
	level := storage.Level(p.Level)
	if level > understood {
		return nil, level, fmt.Errorf("root command requires feature level %d, but this version supports %d: %w",
			level, understood,
			storage.ErrNewerFormat)
	}
	d := decoder{}
	cmd := d.decodeBody(&p)
	if cmd == nil {
		return nil, level, fmt.Errorf("unknown root command at feature level %d: %w", level, storage.ErrNewerFormat)
	}
	if d.bad {
		return nil, level, nil
	}
	return cmd, level, nil
}

// decodeBody returns the command of a log entry, or nil if this version does not know it. A test
// checks that it has a case for every body in the protobuf definition.
func (d *decoder) decodeBody(p *intrav1.RootCommand) Command {
	switch b := p.Body.(type) {
	case *intrav1.RootCommand_Found:
		return d.decodeFound(b.Found)
	case *intrav1.RootCommand_ConfirmVnode:
		return d.decodeConfirmVnode(b.ConfirmVnode)
	case *intrav1.RootCommand_RegisterBroker:
		return d.decodeRegisterBroker(b.RegisterBroker)
	case *intrav1.RootCommand_RefreshBroker:
		return d.decodeRefreshBroker(b.RefreshBroker)
	case *intrav1.RootCommand_SetLevel:
		return d.decodeSetLevel(b.SetLevel)
	case *intrav1.RootCommand_AdmitBroker:
		return d.decodeAdmitBroker(b.AdmitBroker)
	case *intrav1.RootCommand_SetBrokerState:
		return d.decodeSetBrokerState(b.SetBrokerState)
	case *intrav1.RootCommand_RemoveBroker:
		return d.decodeRemoveBroker(b.RemoveBroker)
	case *intrav1.RootCommand_BrokerReady:
		return d.decodeBrokerReady(b.BrokerReady)
	case *intrav1.RootCommand_RetireReplicas:
		return d.decodeRetireReplicas(b.RetireReplicas)
	case *intrav1.RootCommand_UpdatePolicy:
		return d.decodeUpdatePolicy(b.UpdatePolicy)
	case *intrav1.RootCommand_DeletePolicy:
		return d.decodeDeletePolicy(b.DeletePolicy)
	case *intrav1.RootCommand_PauseTiering:
		return d.decodePauseTiering(b.PauseTiering)
	case *intrav1.RootCommand_ClaimBucket:
		return d.decodeClaimBucket(b.ClaimBucket)
	case *intrav1.RootCommand_MoveBucket:
		return d.decodeMoveBucket(b.MoveBucket)
	case *intrav1.RootCommand_GiveUpBrokers:
		return d.decodeGiveUpBrokers(b.GiveUpBrokers)
	case *intrav1.RootCommand_StartSplit:
		return d.decodeStartSplit(b.StartSplit)
	case *intrav1.RootCommand_CancelSplit:
		return d.decodeCancelSplit(b.CancelSplit)
	case *intrav1.RootCommand_FinishSplit:
		return d.decodeFinishSplit(b.FinishSplit)
	case *intrav1.RootCommand_ChangeAccess:
		return d.decodeChangeAccess(b.ChangeAccess)
	case *intrav1.RootCommand_AdoptRawBytesTime:
		return &AdoptRawBytesTime{Time: storage.Time(b.AdoptRawBytesTime.Time)}
	case *intrav1.RootCommand_RaiseFactor:
		return &RaiseFactor{}
	case *intrav1.RootCommand_SetSealingKey:
		return d.decodeSetSealingKey(b.SetSealingKey)
	case *intrav1.RootCommand_RestoreUsers:
		return d.decodeRestoreUsers(b.RestoreUsers)
	}
	return nil
}

// Encode serializes the result.
func (r Result) Encode() []byte {
	b, err := deterministic.Marshal(&intrav1.RootResult{
		Outcome: intrav1.RootOutcome(r.Outcome), Already: r.Already, Detail: r.Detail,
	})
	if err != nil {
		panic(fmt.Sprintf("root: encode result: %v", err)) // Detail is always valid UTF-8
	}
	return b
}

// DecodeResult parses the output of Result.Encode.
func DecodeResult(b []byte) (Result, error) {
	var p intrav1.RootResult
	if err := proto.Unmarshal(b, &p); err != nil || p.Outcome == 0 {
		return Result{}, fmt.Errorf("decode root result: %w", storage.ErrCorrupt)
	}
	return Result{Outcome: Outcome(p.Outcome), Already: p.Already, Detail: p.Detail}, nil
}
