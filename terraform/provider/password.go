package provider

import (
	"context"
	"crypto/rand"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/tfsdk"
	"github.com/hashicorp/terraform-plugin-framework/types"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
)

// parsePassword removes the byte order mark and the line ending that file() keeps.
func parsePassword(text string) (string, error) {
	text = strings.TrimRight(strings.TrimPrefix(text, "\ufeff"), "\r\n")
	return text, access.CheckPasswordText(text)
}

// readPassword returns password_wo, which only the configuration has, and its version.
func readPassword(
	ctx context.Context, config tfsdk.Config, diags *diag.Diagnostics,
) (text types.String, version types.Int64) {
	diags.Append(config.GetAttribute(ctx, path.Root("password_wo"), &text)...)
	diags.Append(config.GetAttribute(ctx, path.Root("password_wo_version"), &version)...)
	return text, version
}

func validatePassword(ctx context.Context, config tfsdk.Config, diags *diag.Diagnostics) {
	text, version := readPassword(ctx, config, diags)
	if !text.IsUnknown() && !version.IsUnknown() && text.IsNull() != version.IsNull() {
		diags.AddAttributeError(path.Root("password_wo_version"), "set both password_wo and password_wo_version",
			"Terraform does not store the password, so only a new version makes it send a new one.")
	}
}

// newPasswords returns the verifiers of a password. For null, the result removes a user's password.
func newPasswords(configured types.String) (*v1.Passwords, error) {
	out := &v1.Passwords{}
	if configured.IsNull() {
		return out, nil
	}
	text, err := parsePassword(configured.ValueString())
	if err != nil {
		return nil, err
	}
	for _, mechanism := range access.Mechanisms() {
		var random [32]byte
		rand.Read(random[:]) // never fails
		p, err := access.NewPassword(mechanism, text, random)
		if err != nil {
			return nil, err
		}
		out.Scram = append(out.Scram, &v1.ScramVerifier{
			Mechanism: v1.ScramMechanism(p.Mechanism), Iterations: p.Iterations,
			Salt: []byte(p.Salt), StoredKey: []byte(p.StoredKey), ServerKey: []byte(p.ServerKey),
		})
	}
	return out, nil
}
