package oidc

import (
	"fmt"
	"slices"
	"strings"

	"github.com/malachilog/malachi/internal/core/access"
)

// listClaims returns the claims that conditions can match, sorted. It deletes an unverified email
// from claims.
func listClaims(claims map[string]any) []string {
	if checked, ok := claims["email_verified"]; ok && checked != true && checked != "true" {
		delete(claims, "email") // many issuers let people enter any address
	}
	out := flatten(nil, "", claims)
	for _, name := range []string{"scope", "scp"} { // lists in one string (RFC 9068)
		scopes, _ := claims[name].(string)
		for scope := range strings.SplitSeq(scopes, " ") {
			if scope != "" {
				out = flatten(out, name, scope)
			}
		}
	}
	slices.Sort(out)
	return slices.Clip(slices.Compact(out))
}

// flatten appends claims as "name=value". Each element of a list is a value, and the names of
// nested objects are joined with dots.
func flatten(out []string, name string, value any) []string {
	switch v := value.(type) {
	case nil:
	case map[string]any:
		for key, inner := range v {
			if !strings.Contains(key, "=") { // it could pose as a value of another claim
				out = flatten(out, strings.TrimPrefix(name+"."+key, "."), inner)
			}
		}
	case []any:
		for _, inner := range v {
			out = flatten(out, name, inner)
		}
	default:
		if claim := fmt.Sprint(name, "=", v); len(claim) <= access.MaxClaim {
			out = append(out, claim)
		}
	}
	return out
}

// firstText returns the first of these claims that is a string, or "".
func firstText(claims map[string]any, names ...string) string {
	for _, name := range names {
		if text, _ := claims[name].(string); text != "" {
			return text
		}
	}
	return ""
}

// Explain lists the reasons why a proof can match fewer users than its holder expects. They depend
// on the token alone, so they reveal no user's conditions.
func (*Verifier) Explain(p *access.Proof) (hints []string) {
	has := func(prefix string) bool {
		return slices.ContainsFunc(p.Claims, func(claim string) bool { return strings.HasPrefix(claim, prefix) })
	}
	if p.ExtraIssuer {
		hints = append(hints, fmt.Sprintf("the token is from one of oidc_extra_issuers, so a condition must "+
			"name it: `iss == %s && CLAIM == VALUE`", p.Issuer))
	}
	if has("_claim_names.groups=") || has("hasgroups=true") {
		hints = append(hints, "the issuer left out the groups because there are too many (group overage): "+
			"match an app role instead, or let the issuer send only the groups assigned to the application")
	}
	if has("email_verified=") && !has("email_verified=true") {
		hints = append(hints, "the claim email is ignored, because the issuer has not verified the address")
	}
	return hints
}
