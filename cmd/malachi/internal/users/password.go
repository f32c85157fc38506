package users

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/term"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/gate"
)

func newPassword(std terminal.Streams) *cobra.Command {
	return flags.Group("password", "Set and remove the passwords of Kafka clients",
		newPasswordSet(std), newPasswordRemove(std))
}

func newPasswordSet(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "set USER", Short: "Set a user's password", Args: flags.OneArg("user"), SuggestFor: []string{"create"},
		Long: `Set the password with which Kafka clients sign in as a user, with SCRAM-SHA-256,
SCRAM-SHA-512 or PLAIN. It is read from --file, from stdin, or at a prompt, and
only its verifiers are sent. A line ending is not part of the password.

Connections that used the previous password are closed. Exit code 7 means that
some brokers did not confirm the change.`,
		Example: "  malachi password set billing --file billing.password",
	}
	var path string
	cmd.Flags().Var(flags.Path(&path, "-"), "file", "read the password from this `FILE`; - is stdin")
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, args []string) error {
		if err := session.CheckInput(cmd, path); err != nil {
			return err
		}
		if _, err := readUser(ctx, s, args[0]); err != nil { // before the prompt
			return err
		}
		text, err := readPassword(ctx, std, path)
		if err != nil {
			return err
		}
		var passwords []access.Password
		for _, m := range access.Mechanisms() {
			var random [32]byte
			rand.Read(random[:]) // never fails
			p, err := access.NewPassword(m, text, random)
			if err != nil {
				return err
			}
			passwords = append(passwords, p)
		}
		resp, err := updateUser(ctx, s, args[0], func(u *v1.User) error {
			u.Passwords = gate.PasswordsToProto(passwords)
			return nil
		})
		if err != nil {
			return err
		}
		terminal.Say(std.Err, "set the password of the user %s", args[0])
		return checkConfirmed(resp.GetUnconfirmedBrokers())
	})
	return cmd
}

func newPasswordRemove(std terminal.Streams) *cobra.Command {
	return &cobra.Command{
		Use: "remove USER", Aliases: []string{"rm"}, Short: "Remove a user's password", Args: flags.OneArg("user"),
		SuggestFor: []string{"delete", "revoke"},
		Long: `Remove a user's password, and close the connections that used it. Exit code 7
means that some brokers did not confirm the change.`,
		RunE: session.RunE(func(ctx context.Context, s *session.Session, args []string) error {
			resp, err := updateUser(ctx, s, args[0], func(u *v1.User) error {
				if u.GetPasswords() == nil {
					return fmt.Errorf("the user %s has no password: %w", args[0], exit.ErrNothingHere)
				}
				u.Passwords = &v1.Passwords{}
				return nil
			})
			if err != nil {
				return err
			}
			terminal.Say(std.Err, "removed the password of the user %s", args[0])
			return checkConfirmed(resp.GetUnconfirmedBrokers())
		}),
	}
}

// readPassword returns the password in a file, or in stdin for "-". Its errors never quote it.
func readPassword(ctx context.Context, std terminal.Streams, path string) (string, error) {
	in := std.In
	if path != "-" {
		f, err := os.Open(path)
		if err != nil {
			return "", exit.Usage("--file: %w", err)
		}
		defer func() { _ = f.Close() }() // it was only read
		in = f
	}
	if f, ok := in.(*os.File); ok && terminal.Is(f) {
		text, err := promptTwice(ctx, std.Err, int(f.Fd()))
		if err != nil {
			return "", err
		}
		return text, checkPassword(text)
	}
	// The limit leaves room for UTF-16, and whatever it cuts off is still too long.
	in = io.LimitReader(in, 4*access.MaxPasswordBytes)
	raw, err := io.ReadAll(transform.NewReader(in, unicode.BOMOverride(transform.Nop)))
	if err != nil {
		return "", exit.Usage("read the password: %w", err)
	}
	text := strings.TrimRight(string(raw), "\r\n")
	return text, checkPassword(text)
}

func checkPassword(text string) error {
	if err := access.CheckPasswordText(text); err != nil {
		return exit.Usage("%w", err)
	}
	return nil
}

// promptTwice reads a password without echo. If ctx is cancelled, the goroutine that reads remains
// until the process exits.
func promptTwice(ctx context.Context, out io.Writer, fd int) (string, error) {
	state, err := term.GetState(fd)
	if err != nil {
		return "", fmt.Errorf("read the password: %w", err)
	}
	defer func() { _ = term.Restore(fd, state) }() // after an interrupt, the echo is still off
	var answers [2]string
	for i, prompt := range []string{"Password: ", "Repeat it: "} {
		fmt.Fprint(out, prompt)
		answer := make(chan []byte, 1)
		go func() {
			line, _ := term.ReadPassword(fd) // a read error gives an empty password, which is refused
			answer <- line
		}()
		select {
		case line := <-answer:
			answers[i] = string(line)
		case <-ctx.Done():
		}
		fmt.Fprintln(out) // the terminal has not echoed the newline
		if ctx.Err() != nil {
			return "", fmt.Errorf("the password was not changed: %w", exit.ErrInterrupted)
		}
	}
	if answers[0] != answers[1] {
		return "", exit.Usage("the two passwords differ: nothing was changed")
	}
	return answers[0], nil
}

// formatPasswords lists the mechanisms for which a user has a password.
func formatPasswords(u *v1.User) string {
	var names []string
	for _, p := range gate.ParsePasswords(u.GetPasswords()) {
		names = append(names, p.Mechanism.String())
	}
	return strings.Join(names, ", ")
}
