package root

import (
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// Command is an input of the state machine. Encode serializes it as a log entry.
//
// A command is declared in the file of its subject, followed by its methods and by the method of
// decoder that reverses encodeTo. The only list of all commands is in decodeBody.
type Command interface {
	// encodeTo sets the body of a log entry.
	encodeTo(*intrav1.RootCommand)
	// apply returns the next state, or the same one if nothing has changed. It must be
	// deterministic, and its results at a released level must never change, because old logs are
	// replayed. Only Found is applied before the cluster exists.
	apply(*State) (*State, Result)
}

// gatedCommand is a command whose log entry does not always have the level storage.FloorLevel.
type gatedCommand interface {
	// requiredLevel returns the level of the log entry. See LevelOf.
	requiredLevel() storage.Level
}

// levelCommand is a command that can change the cluster's feature level. A machine stops before
// the command if it does not support the new level.
type levelCommand interface {
	// levelAfter returns the level that the command would set, or 0 if it would set none.
	levelAfter(*State) storage.Level
}

// Outcome is the status of an applied command.
type Outcome uint8

// Outcomes. The values appear in Raft results and must not change.
const (
	OutcomeOK                  Outcome = 1
	OutcomeNotBootstrapped     Outcome = 2
	OutcomeAlreadyBootstrapped Outcome = 3 // with a different nonce
	OutcomeCloneOrRollback     Outcome = 4
	OutcomeUnknownBroker       Outcome = 5
	OutcomeStaleBoot           Outcome = 6
	OutcomeConflict            Outcome = 7
	OutcomeInvalid             Outcome = 8
	OutcomeLimit               Outcome = 9
	OutcomeRemoved             Outcome = 10 // the broker was permanently removed
	OutcomeUnknownPolicy       Outcome = 11
	OutcomeUnknownVnode        Outcome = 21
	OutcomeSplitInProgress     Outcome = 22
	OutcomeTokenOutOfRange     Outcome = 23
	OutcomeTokenTaken          Outcome = 24
)

// Result is the deterministic response to a command.
type Result struct {
	Outcome Outcome
	Already bool
	Detail  string
}
