package access

import (
	"slices"
	"strings"
	"unicode/utf8"
)

// An OIDC condition has one of two forms:
//
//	CLAIM=VALUE
//	CLAIM == VALUE && CLAIM == VALUE ...
//
// In the first form, the value is any text, which may include " && ". The second form has a space
// before its first "=". The first form never allowed that, so no text has two meanings, and
// versions that know only the first form refuse the second.
const (
	equalsSign = " == "
	andSign    = " && "
	issuerTerm = "iss="
)

func isAllOf(condition string) bool {
	name, _, _ := strings.Cut(condition, "=")
	return strings.HasPrefix(condition[max(len(name)-1, 0):], equalsSign)
}

// termsOf returns the claims that a valid condition requires, as "claim=value".
func termsOf(condition string) []string {
	if !isAllOf(condition) {
		return []string{condition}
	}
	terms := strings.Split(condition, andSign)
	for i, term := range terms {
		terms[i] = strings.Replace(term, equalsSign, "=", 1)
	}
	return terms
}

// indexTerm returns the term under which a State finds a condition. It avoids the issuer, which all
// of that issuer's tokens have.
func indexTerm(condition string) string {
	terms := termsOf(condition)
	return terms[max(slices.IndexFunc(terms, func(t string) bool { return !strings.HasPrefix(t, issuerTerm) }), 0)]
}

func validateCondition(condition string) error {
	terms, sign := []string{condition}, "="
	if isAllOf(condition) {
		terms, sign = strings.Split(condition, andSign), equalsSign
	}
	for _, term := range terms {
		name, value, _ := strings.Cut(term, sign)
		switch {
		case name == "" || value == "" || strings.Contains(name, "=") || len(condition) > MaxClaim ||
			!utf8.ValidString(term) || name != strings.TrimSpace(name) || value != strings.TrimSpace(value):
			return invalid("oidc %s: want CLAIM=VALUE, such as groups=sre, or `CLAIM == VALUE && CLAIM == VALUE`, "+
				"of at most %d bytes", Quote(condition), MaxClaim)
		case sign == equalsSign && hasSyntax(term, value):
			return invalid("oidc %s: join terms only with ` && `, and do not quote values; "+
				"for alternatives, add another condition", Quote(condition))
		}
	}
	return nil
}

// hasSyntax reports whether a term has operators or quotes, which would be compared as text.
func hasSyntax(term, value string) bool {
	return strings.Contains(term, "&&") || strings.Contains(term, "||") || strings.Contains(value, equalsSign) ||
		strings.IndexAny(value, `"'`) == 0
}

// CheckNewConditions refuses a condition of the first form that is written like an expression,
// unless it is among the stored ones. Validate cannot refuse it, because replicas must still apply
// the conditions of earlier releases. Errors: storage.ErrInvalid.
func CheckNewConditions(conditions, stored []string) error {
	for _, condition := range conditions {
		_, value, _ := strings.Cut(condition, "=")
		isExpression := hasSyntax(condition, value) || strings.HasPrefix(value, "=")
		if isExpression && !isAllOf(condition) && !slices.Contains(stored, condition) {
			return invalid("oidc %s would match nobody, because all text after its first = is one value: "+
				"write `CLAIM == VALUE && CLAIM == VALUE` without quotes; for alternatives, add another condition",
				Quote(condition))
		}
	}
	return nil
}

// meets reports whether an OIDC proof has all claims of a condition. A condition that names no
// issuer is for the main one only, so that adding an issuer never adds callers to existing users.
func (p *Proof) meets(condition string) bool {
	fromIssuer := !p.ExtraIssuer
	for _, term := range termsOf(condition) {
		issuer, namesIssuer := strings.CutPrefix(term, issuerTerm)
		switch {
		case namesIssuer && issuer == p.Issuer: // not by Claims, where a nested claim can pose as iss
			fromIssuer = true
		case namesIssuer, !slices.Contains(p.Claims, term):
			return false
		}
	}
	return fromIssuer
}

// matchUsers returns the users with a condition that an OIDC proof meets, by name.
func (s *State) matchUsers(p *Proof) (users []*User) {
	for _, claim := range p.Claims {
		users = append(users, s.byClaim[claim]...)
	}
	slices.SortFunc(users, func(a, b *User) int { return strings.Compare(a.Name, b.Name) })
	return slices.DeleteFunc(
		slices.Compact(users),
		func(u *User) bool { return !slices.ContainsFunc(u.Claims, p.meets) },
	)
}
