package flags

import (
	"context"
	"errors"
	"strings"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// Accept adds --accept to a command. words are the risks that the command can have.
func Accept(cmd *cobra.Command, accept *[]string, words ...string) {
	cmd.Flags().StringSliceVar(accept, "accept", nil,
		"proceed despite these `RISKS`: "+strings.Join(words, ", ")+"; --yes does not imply it")
}

// FindRefusal returns the broker's refusal for a lack of consent, and the words that it asks for.
// It returns nil for any other error.
func FindRefusal(err error) (_ *client.Error, words []string) {
	e, ok := errors.AsType[*client.Error](err)
	if !ok || e.Reason != v1.Reason_CONSENT_REQUIRED {
		return nil, nil
	}
	return e, strings.Split(e.Metadata["accept"], ",")
}

// WithConsent runs call, which must send *accept. If the broker needs further consent, a terminal
// shows the reason and asks, and the call is repeated with the missing words. With yes, it asks
// nothing, because that flag means that nobody is there to answer.
func WithConsent(ctx context.Context, std terminal.Streams, yes bool, accept *[]string, call func() error) error {
	err := call()
	refusal, words := FindRefusal(err)
	if refusal == nil || yes || !terminal.Is(std.In) {
		return err
	}
	terminal.Say(std.Err, "malachi: %s", refusal.Message)
	if err := Confirm(ctx, std, false, "Accept "+strings.Join(words, " and ")+"? This cannot be undone."); err != nil {
		return err
	}
	*accept = append(*accept, words...)
	return call()
}
