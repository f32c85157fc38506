import org.apache.kafka.common.utils.internals.Exit;

/** Runs each argument as a command line with tabs between its words, and prints a form feed. */
public class Tools {
  public static void main(String[] commands) throws Exception {
    Exit.setExitProcedure((code, message) -> {
      if (code != 0) {
        System.exit(code);
      }
    });
    for (String command : commands) {
      String[] parts = command.split("\t", 2);
      Class.forName(parts[0]).getMethod("main", String[].class).invoke(null, (Object) parts[1].split("\t"));
      System.out.println("\f");
    }
    System.exit(0);
  }
}
