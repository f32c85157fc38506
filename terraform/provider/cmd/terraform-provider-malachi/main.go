// Terraform-provider-malachi is the program that Terraform starts to manage a Malachi cluster: see
// docs/terraform.md.
package main

import (
	"context"
	"fmt"
	"os"

	"github.com/malachilog/malachi/internal/version"
	"github.com/malachilog/malachi/terraform/provider"
)

func main() {
	if err := provider.Serve(context.Background(), version.WithCommit()); err != nil {
		fmt.Fprintln(os.Stderr, "terraform-provider-malachi:", err)
		os.Exit(1)
	}
}
