package users

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/login"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/storage"
)

func newWhoAmI(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "whoami", Short: "Show your user and grants", Args: flags.NoArgs,
		Long: `Show the user, credential and grants that the cluster sees. For an OIDC token
that matches no user, also show its claims and the likely causes; -o json always
has the claims.

Commands use the first of --key-file, $MALACHI_KEY_FILE or $MALACHI_KEY, the
profile's key file, and the tokens of "malachi login". With --profile, the two
variables are ignored.`,
		Example: "  malachi whoami --key-file billing.key",
	}
	out := flags.MessageOutput(cmd)
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, _ []string) error {
		me, err := session.Call(ctx, s, "whoami", s.Access().WhoAmI, &v1.WhoAmIRequest{})
		if err != nil {
			return err
		}
		if store, err := login.StoreFor(s.Servers()); err == nil && !s.HasKey {
			l, _ := store.Load() // the session has reported a corrupt login
			explainLogin(me, l)
		}
		return terminal.Show(std.Out, out.Value, me, identityTable(me))
	})
	return cmd
}

func identityTable(me *v1.WhoAmIResponse) func(row func(...any)) {
	kinds := map[v1.WhoAmIResponse_Credential]string{
		v1.WhoAmIResponse_KEY:   "key " + me.GetKeyId(),
		v1.WhoAmIResponse_TOKEN: "token of key " + me.GetKeyId(),
		v1.WhoAmIResponse_OIDC:  "OIDC",
	}
	return func(row func(...any)) {
		row("USER", "CREDENTIAL", "SUBJECT", "EXPIRES", "ACCESS MODE", "GRANTS")
		row(strings.Join(me.GetUsers(), ","), cmp.Or(kinds[me.GetCredential()], "none"), me.GetSubject(),
			me.GetExpireTime(), formatMode(me.GetMode()), formatGrants(me.GetGrants()))
		if keys := me.GetKeys(); keys != nil {
			row()
			if keys.GetRead() != nil {
				row(describeKeySet("reads", keys.GetRead()))
			}
			if keys.GetWrite() != nil {
				row(describeKeySet("writes", keys.GetWrite()))
			}
		}
		addACLRows(gate.ACLsIn(me), row)
		if matchesNoUser(me) {
			row()
			row("No user has a condition that this token meets. An admin can add one with")
			row("malachi user grant USER --oidc CLAIM=VALUE. The token's claims are:")
			for _, claim := range me.GetClaims() {
				row("  " + claim)
			}
		}
		if matchesNoUser(me) && len(me.GetHints()) > 0 {
			row()
			for _, hint := range me.GetHints() {
				row("Note: " + hint)
			}
		}
	}
}

func matchesNoUser(me *v1.WhoAmIResponse) bool {
	return me.GetCredential() == v1.WhoAmIResponse_OIDC && len(me.GetUsers()) == 0
}

// explainLogin adds the hint that only the client can give. l may be nil.
func explainLogin(me *v1.WhoAmIResponse, l *login.Login) {
	if l != nil && matchesNoUser(me) && l.DescribeToken() != "" {
		me.Hints = append(me.Hints, l.DescribeToken())
	}
}

func newLogin(std terminal.Streams) *cobra.Command {
	return &cobra.Command{
		Use: "login", Short: "Sign in with the cluster's OIDC issuer", Args: flags.NoArgs,
		Long: `Sign in with the cluster's OIDC issuer. Open the printed page in a browser on
any device, and confirm the code.

The tokens are stored with mode 0600 in your configuration directory, and are
refreshed automatically. Commands without a key send them to the same servers,
and only while those belong to the same cluster.`,
		Example: "  malachi login --server https://broker1:4040",
		RunE: func(cmd *cobra.Command, _ []string) error {
			s, err := session.OpenAnonymous(cmd)
			if err != nil {
				return err
			}
			defer s.Quit()
			return signIn(cmd.Context(), s, std)
		},
	}
}

func signIn(ctx context.Context, s *session.Session, std terminal.Streams) error {
	store, err := login.StoreFor(s.Servers())
	if err == nil {
		err = s.CheckEncrypted()
	}
	if err != nil {
		return err
	}
	me, err := session.Call(ctx, s, "login", s.Access().WhoAmI, &v1.WhoAmIRequest{})
	switch {
	case err != nil:
		return err
	case me.GetOidc().GetClientId() == "":
		return fmt.Errorf("this cluster offers no login: set oidc_issuer and oidc_client_id on the brokers, "+
			"or use --key-file: %w", storage.ErrConflict)
	case s.Cluster() == "":
		return fmt.Errorf("%s does not identify its cluster: let the proxy pass the header Malachi-Cluster", s.Server)
	}
	l, err := login.SignIn(ctx, s.Cluster(), me.GetOidc(), func(page, code string) {
		terminal.Say(std.Err, "To sign in to %s, open this page and confirm the code %s:\n  %s",
			s.Server, terminal.Cell(code), terminal.Cell(page))
	})
	if err != nil {
		return err
	}
	signedIn, err := s.WithToken(l.Token, l.Cluster)
	if err != nil {
		return err
	}
	defer signedIn.Quit()
	if me, err = session.Call(ctx, signedIn, "login", signedIn.Access().WhoAmI, &v1.WhoAmIRequest{}); err != nil {
		return err
	}
	if err := store.Save(ctx, l); err != nil {
		return err
	}
	explainLogin(me, l)
	if s.HasKey {
		terminal.Say(std.Err, "malachi: commands use your API key instead of this login while one is configured")
	}
	return terminal.ShowTable(std.Out, identityTable(me))
}

func newLogout(std terminal.Streams) *cobra.Command {
	return &cobra.Command{
		Use: "logout", Short: "Revoke and delete the stored login", Args: flags.NoArgs,
		Long: `Delete the tokens that "malachi login" stored for these servers. Revoke the
current token on every broker, and the refresh token if the issuer has a
revocation endpoint. Exit code 7 means that the tokens are deleted, but a copy
of them may still work.`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			s, err := session.OpenAnonymous(cmd)
			if err != nil {
				return err
			}
			defer s.Quit()
			return signOut(cmd.Context(), s, std)
		},
	}
}

// signOut deletes the login even if it cannot revoke it, because its user may leave the machine.
func signOut(ctx context.Context, s *session.Session, std terminal.Streams) error {
	store, err := login.StoreFor(s.Servers())
	if err != nil {
		return err
	}
	l, err := store.Take(ctx)
	switch {
	case errors.Is(err, login.ErrUnreadable): // it is reported like a failed revocation
	case err != nil:
		return err
	case l == nil:
		terminal.Say(std.Err, "there is no login for %s", s.Server)
		return nil
	default:
		if err = l.Revoke(ctx); err != nil {
			err = fmt.Errorf("the issuer did not revoke the refresh token: %w", err)
		}
		err = errors.Join(err, revokeAtBrokers(ctx, s, l))
	}
	if err != nil {
		// Only the text is kept, because the advice for a wrapped error would replace this message.
		return fmt.Errorf("the login is deleted, but a copy of its tokens may work until they expire: %s: %w",
			exit.Message(err), exit.ErrPartly)
	}
	terminal.Say(std.Err, "logged out of %s", s.Server)
	return nil
}

func revokeAtBrokers(ctx context.Context, s *session.Session, l *login.Login) error {
	if time.Now().After(l.Expires) {
		return nil
	}
	signedIn, err := s.WithToken(l.Token, l.Cluster)
	if err != nil {
		return err
	}
	defer signedIn.Quit()
	resp, err := session.Call(ctx, signedIn, "sign out", signedIn.Access().SignOut, &v1.SignOutRequest{})
	switch unconfirmed := resp.GetUnconfirmedBrokers(); {
	case errors.Is(err, client.ErrUnauthenticated): // the token has already ended
		return nil
	case len(unconfirmed) > 0:
		return fmt.Errorf("these brokers accept the token until they reconnect: %s", strings.Join(unconfirmed, ", "))
	}
	return err
}
