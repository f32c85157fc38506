import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import org.apache.spark.sql.SparkSession;

/**
 * Runs each line of its input as a statement in Spark, and prints its rows as JSON, and then "done".
 * Usage: WAREHOUSE
 */
public class Session {
  public static void main(String[] args) throws IOException {
    SparkSession spark = SparkSession.builder().master("local[1]")
        .config("spark.ui.enabled", "false").config("spark.log.level", "ERROR")
        .config("spark.driver.host", "127.0.0.1").config("spark.driver.bindAddress", "127.0.0.1")
        .config("spark.sql.session.timeZone", "UTC").config("spark.sql.shuffle.partitions", "1")
        .config("spark.sql.extensions", "org.apache.iceberg.spark.extensions.IcebergSparkSessionExtensions")
        .config("spark.sql.catalog.lake", "org.apache.iceberg.spark.SparkCatalog")
        .config("spark.sql.catalog.lake.type", "hadoop").config("spark.sql.catalog.lake.warehouse", args[0])
        // The writer commits between the statements.
        .config("spark.sql.catalog.lake.cache-enabled", "false")
        .getOrCreate();
    try {
      BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
      for (String statement; (statement = input.readLine()) != null; ) {
        spark.sql(statement).toJSON().collectAsList().forEach(row -> System.out.println("row " + row));
        System.out.println("done");
      }
    } finally {
      spark.stop();
    }
  }
}
