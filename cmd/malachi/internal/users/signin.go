package users

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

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
	signedIn, err := s.WithToken(l.Token)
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
		Use: "logout", Short: "Delete the stored login", Args: flags.NoArgs,
		Long: `Delete the tokens that "malachi login" stored for these servers, and ask the
issuer to revoke the refresh token.`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			s, err := session.OpenAnonymous(cmd)
			if err != nil {
				return err
			}
			defer s.Quit()
			store, err := login.StoreFor(s.Servers())
			if err != nil {
				return err
			}
			l, corrupt := store.Load()
			if l == nil && corrupt == nil {
				terminal.Say(std.Err, "there is no login for %s", s.Server)
				return nil
			}
			if err := store.Delete(cmd.Context()); err != nil {
				return err
			}
			if err := cmp.Or(l, &login.Login{}).Revoke(cmd.Context()); err != nil {
				terminal.Say(std.Err, "malachi: the issuer did not revoke the refresh token: %v", err)
			}
			terminal.Say(std.Err, "logged out of %s", s.Server)
			return nil
		},
	}
}
