package terminal

import (
	"fmt"
	"strings"
)

// Quote writes words as a command line for a POSIX shell. The result has no control characters: a
// word with some is written as $'…', which needs bash, zsh or a shell of POSIX.1-2024.
func Quote(words ...string) string {
	quoted := make([]string, len(words))
	for i, w := range words {
		quoted[i] = quoteArg(w)
	}
	return strings.Join(quoted, " ")
}

// quoteArg quotes a word for a POSIX shell where that is needed.
func quoteArg(s string) string {
	const plain = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_-./:=@%+,"
	if s != "" && strings.Trim(s, plain) == "" {
		return s
	}
	if Escape(s) != s {
		return quoteBytes(s)
	}
	return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'"
}

// quoteBytes uses octal escapes, which do not depend on the locale or on the next character.
func quoteBytes(s string) string {
	out := []byte("$'")
	for _, b := range []byte(s) {
		if b < ' ' || b > '~' || b == '\'' || b == '\\' {
			out = fmt.Appendf(out, `\%03o`, b)
		} else {
			out = append(out, b)
		}
	}
	return string(out) + "'"
}
